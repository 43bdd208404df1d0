import pytest
from starlette.requests import Request

from tidegate.gateway.access.access import Access
from tidegate.gateway.access.grant import Grant
from tidegate.gateway.access.tickets import Tickets
from tidegate.server.session_access import SessionAuthorizer, may_see, required_permission


@pytest.mark.parametrize(
    ("method", "path", "wanted"),
    [
        ("GET", "/session/a/events", ("subscribe", "session/a")),
        ("HEAD", "/session/a/events", ("subscribe", "session/a")),
        ("POST", "/session/a/load", ("subscribe", "session/a")),
        ("POST", "/session/a/events", ("publish", "session/a")),
        ("PUT", "/session/a/snapshot", ("publish", "session/a")),
        ("DELETE", "/session/a", ("publish", "session/a")),
        ("GET", "/session", None),
        ("POST", "/session", None),
        ("GET", "/capabilities", None),
        ("GET", "/session/a/b/events", ("publish", "session/a")),
        ("GET", "/session/a/other", ("publish", "session/a")),
        ("GET", "/session/a/events/", ("publish", "session/a")),
        ("GET", "/session//events", ("subscribe", "session/")),
        ("GET", "/session/", ("publish", "session/")),
        ("GET", "/session/a/\n", ("publish", "session/a")),
    ],
)
def test_required_permission_per_route(method, path, wanted):
    assert required_permission(method, path) == wanted


def scope(method="GET", path="/session", grant=None):
    made = {"type": "http", "method": method, "path": path, "query_string": b"", "headers": []}
    return made if grant is None else {**made, "tidegate.grant": grant}


async def refusal_of(made, *messages):
    waiting = list(messages)

    async def receive():
        return waiting.pop(0)

    return await SessionAuthorizer(Access(Tickets(b""))).refusal_of(made, receive)


async def test_create_body_is_kept_after_check():
    made = scope("POST", "/session", Grant(publish=("session/a",)))
    body = {"type": "http.request", "body": b'{"sessionId": "a"}'}
    assert await refusal_of(made, body) is None
    assert made["tidegate.body"] == body["body"]


@pytest.mark.parametrize("body", [b"", b"{", b'{"sessionId": "b"}', b"x" * 5000])
async def test_unauthorized_create_body_gets_403(body):
    made = scope("POST", "/session", Grant(publish=("session/a",)))
    answer = await refusal_of(made, {"type": "http.request", "body": body})
    assert answer.status_code == 403


async def test_denial_escapes_the_session_name():
    answer = await refusal_of(scope("GET", "/session/\x1b[31m/events", Grant()))
    assert answer.status_code == 403
    assert rb"session/\\x1b[31m" in answer.body


def test_session_visibility_follows_the_grant():
    assert may_see(Request(scope()), "a")
    assert may_see(Request(scope(grant=Grant(admin=True))), "a")
    assert may_see(Request(scope(grant=Grant(subscribe=("session/a",)))), "a")
    assert not may_see(Request(scope(grant=Grant(subscribe=("session/b",)))), "a")
