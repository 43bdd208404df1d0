"""The error messages for a 401 and for an unreachable server."""

import pytest

from tidegate.cli.causes import explain_unauthorized, explain_unreachable

URL = "http://127.0.0.1:8765"


def test_wrong_token_has_its_own_message():
    assert (
        explain_unauthorized("x")
        == "the server rejected the token (401); check --token or TIDEGATE_TOKEN"
    )
    assert explain_unauthorized(None).endswith("pass --token or set TIDEGATE_TOKEN")
    assert explain_unauthorized(None, "this server needs its token") == explain_unauthorized(None)
    assert explain_unauthorized("x", "this server needs its token: ...") == explain_unauthorized(
        "x"
    )


def test_jwt_error_uses_the_server_message():
    assert (
        explain_unauthorized("x", "the credentials have expired")
        == "the credentials have expired (401)"
    )


@pytest.mark.parametrize(
    "problem", ["ConnectError: All connection attempts failed", "ConnectTimeout"]
)
def test_connect_error_suggests_starting_the_server(problem):
    assert explain_unreachable(problem, URL) == (
        f"no server at {URL}; is tidegate serve running, and is --url right?"
    )


@pytest.mark.parametrize(
    "problem",
    ["the stream ended", "status 503", "ReadTimeout", "ConnectError: [SSL] wrong version number"],
)
def test_other_errors_get_no_hint(problem):
    assert explain_unreachable(problem, URL) is None
