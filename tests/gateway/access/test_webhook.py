import json
from contextlib import contextmanager

import pytest

from tidegate.errors import AccessDenied
from tidegate.gateway.access.fetch import FetchFailed
from tidegate.gateway.access.webhook import Webhook


class Other:
    """A stub webhook endpoint."""

    def __init__(self, status=200, claims=None, **options):
        self.now = 1000.0
        self.status = status
        self.body = json.dumps(claims if claims is not None else {"sub": "ada"}).encode()
        self.asked = []
        self.webhook = Webhook(self, ttl=10, clock=lambda: self.now)

    async def request(self, method, body, *, statuses):
        assert method == "POST"
        self.asked.append(body)
        if self.status not in statuses:
            raise FetchFailed(f"the answer has status {self.status}")
        return self.status, self.body

    async def aclose(self):
        self.asked = None


def scope(**headers):
    given = [(name.encode(), value.encode()) for name, value in headers.items()]
    return {"method": "GET", "path": "/v1/stream", "headers": given}


@contextmanager
def refused(status, code):
    with pytest.raises(AccessDenied) as caught:
        yield
    assert (caught.value.status, caught.value.code) == (status, code)


async def test_webhook_receives_request_and_returns_claims():
    other = Other(claims={"sub": "ada", "tidegate": {"subscribe": ["a"]}})
    sent = scope(authorization="Bearer t", cookie="c=d", accept="x")
    assert other.webhook.grant_now(sent, ["a", "b"]) is None
    grant = await other.webhook.grant(sent, ["a", "b"])
    assert (grant.user, grant.subscribe) == ("ada", ("a",))
    assert other.asked == [
        {
            "method": "GET",
            "path": "/v1/stream",
            "channels": ["a", "b"],
            "authorization": "Bearer t",
            "cookie": "c=d",
        }
    ]
    await other.webhook.aclose()
    assert other.asked is None


async def test_response_is_cached_per_request():
    other = Other()
    grant = await other.webhook.grant(scope(cookie="a"), ["a"])
    assert other.webhook.grant_now(scope(cookie="a"), ["a"]) is grant
    assert other.webhook.grant_now(scope(cookie="b"), ["a"]) is None
    assert other.webhook.grant_now(scope(authorization="a"), ["a"]) is None
    assert other.webhook.grant_now(scope(cookie="a"), ["b"]) is None
    other.now += 10
    assert other.webhook.grant_now(scope(cookie="a"), ["a"]) is None


async def test_cache_expires_with_the_grant():
    other = Other(claims={"exp": 1002})
    await other.webhook.grant(scope(), [])
    other.now += 2
    assert other.webhook.grant_now(scope(), []) is None


@pytest.mark.parametrize(("status", "code"), [(401, "unauthorized"), (403, "access_denied")])
async def test_denial_is_cached(status, code):
    other = Other(status)
    with refused(status, code):
        await other.webhook.grant(scope(), [])
    with refused(status, code):
        other.webhook.grant_now(scope(), [])
    assert len(other.asked) == 1


@pytest.mark.parametrize(("status", "body"), [(500, b"{}"), (204, b""), (200, b"[]"), (200, b"x")])
async def test_unexpected_response_gives_503(status, body, caplog):
    other = Other(status)
    other.body = body
    with refused(503, "access_unavailable"):
        await other.webhook.grant(scope(), [])
    assert other.webhook.grant_now(scope(), []) is None
    assert "access.webhook failed" in caplog.text


async def test_invalid_claims_give_401():
    other = Other(claims={"tidegate": {"subscribe": 5}})
    with refused(401, "unauthorized"):
        await other.webhook.grant(scope(), [])


async def test_cache_key_includes_method_and_path():
    other = Other(claims={"tidegate": {"admin": True}})
    sent = scope(cookie="c=d")
    await other.webhook.grant(sent, [])
    assert other.webhook.grant_now(sent, []) is not None
    assert other.webhook.grant_now({**sent, "method": "POST"}, []) is None
    assert other.webhook.grant_now({**sent, "path": "/v1/tokens/revoke"}, []) is None
