import json

import pytest

from tidegate.errors import AccessDenied
from tidegate.gateway.access.policy import denial_response

STREAM = {"method": "GET", "path": "/v1/stream"}
EVENT_SOURCE = {**STREAM, "headers": [(b"accept", b"text/event-stream")]}
API = {**STREAM, "headers": [(b"accept", b"application/json")]}


@pytest.mark.parametrize(
    ("denied", "scope", "form", "status"),
    [
        (AccessDenied(401, "unauthorized", "who?"), EVENT_SOURCE, "auto", 401),
        (AccessDenied(401, "unauthorized", "who?"), API, "auto", 401),
        (AccessDenied(), EVENT_SOURCE, "auto", 403),
        (AccessDenied(), API, "auto", 403),
        (AccessDenied(403, "revoked", "gone"), EVENT_SOURCE, "auto", 204),
        (AccessDenied(403, "revoked", "gone"), EVENT_SOURCE, "status", 403),
        (AccessDenied(403, "revoked", "gone"), API, "auto", 403),
        (AccessDenied(503, "access_unavailable", "later"), EVENT_SOURCE, "auto", 200),
        (AccessDenied(503, "access_unavailable", "later"), API, "auto", 503),
    ],
)
def test_denial_format_matches_the_client(denied, scope, form, status):
    answer = denial_response(denied, scope, form=form, rng=lambda: 0.0)
    assert answer.status_code == status
    assert ("www-authenticate" in answer.headers) is (status == 401)
    assert ("retry-after" in answer.headers) is (status == 503)
    if status == 200:
        assert b"retry: 10000" in answer.body
        assert b'"errorKind":"access_unavailable"' in answer.body
    elif status != 204:
        assert denied.code.encode() in answer.body


@pytest.mark.parametrize("path", ["/v1/publish", "/v1/tickets", "/session"])
@pytest.mark.parametrize(("code", "status"), [("revoked", 403), ("access_unavailable", 503)])
def test_non_stream_request_gets_http_status(path, code, status):
    # Programs name every type that they can read.
    accept = (b"accept", b"application/json, text/event-stream")
    scope = {"method": "POST", "path": path, "headers": [accept]}
    answer = denial_response(AccessDenied(status, code, "no"), scope)
    assert answer.status_code == status
    assert json.loads(answer.body)["code"] == code


def test_revoked_post_stream_gets_204():
    scope = {**EVENT_SOURCE, "method": "POST"}
    assert denial_response(AccessDenied(403, "revoked", "gone"), scope).status_code == 204
