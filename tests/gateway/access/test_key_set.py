import asyncio

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed448 import Ed448PrivateKey
from jwt.algorithms import OKPAlgorithm

from tests.gateway.access.support import jwk, private_key, token
from tests.support.servers import eventually
from tidegate.errors import AccessDenied
from tidegate.gateway.access.fetch import FetchFailed
from tidegate.gateway.access.keys import KeySet
from tidegate.gateway.access.tokens import TokenVerifier


class Issuer:
    """A stub JWKS endpoint with a scripted response. It counts its requests."""

    def __init__(self, *keys):
        self.now = 1000.0
        self.keys = list(keys)
        self.asked = 0
        self.body = None
        self.away = False
        self.gate = asyncio.Event()
        self.gate.set()
        self.closed = False
        self.set = KeySet(self, now=lambda: self.now)

    async def request(self, method):
        assert method == "GET"
        self.asked += 1
        await self.gate.wait()
        if self.away:
            raise FetchFailed("no response")
        return 200, self.body or msgspec.json.encode({"keys": self.keys})

    async def aclose(self):
        self.closed = True


def named(name, number=0):
    return jwk(private_key("Ed25519", number), kid=name)


async def refusal(keys, name):
    with pytest.raises(AccessDenied) as caught:
        await keys.find(name)
    return caught.value.status, caught.value.code


async def settle(issuer):
    await eventually(lambda: issuer.set._task is None)


async def test_keys_are_fetched_lazily_and_cached():
    issuer = Issuer(named("a"), named("b", 1))
    assert issuer.set.find_now("a") is None
    (key,) = await issuer.set.find("a")
    assert issuer.set.find_now("a") == [key]
    assert issuer.set.find_now("b") != [key]
    # Who names none may have used any.
    assert len(issuer.set.find_now(None)) == 2
    assert issuer.asked == 1


async def test_shared_fetch_survives_a_cancelled_waiter():
    issuer = Issuer(named("a"))
    issuer.gate.clear()
    waiting = [asyncio.create_task(issuer.set.find("a")) for _ in range(20)]
    await asyncio.sleep(0)
    waiting[0].cancel()
    await asyncio.sleep(0)
    issuer.gate.set()
    found = await asyncio.gather(*waiting, return_exceptions=True)
    assert isinstance(found[0], asyncio.CancelledError)
    assert all(len(keys) == 1 for keys in found[1:])
    assert issuer.asked == 1


async def test_new_key_is_accepted_immediately():
    issuer = Issuer(named("a"))
    await issuer.set.find("a")
    for number, name in enumerate("bc", 1):
        issuer.keys = [named(name, number)]
        assert len(await issuer.set.find(name)) == 1
    assert issuer.asked == 3


async def test_unknown_key_ids_are_rate_limited():
    issuer = Issuer(named("a"))
    await issuer.set.find("a")

    async def send_nonsense():
        for number in range(100):
            assert await refusal(issuer.set, f"x{number}") == (401, "unauthorized")
        return issuer.asked

    assert await send_nonsense() == 5
    issuer.now += 9.9
    assert await send_nonsense() == 5
    for count in (6, 7):
        issuer.now += 10
        assert await send_nonsense() == count
    # Who has sent no nonsense for a while has them all again, and no more.
    issuer.now += 500
    assert await send_nonsense() == 12


async def test_background_refresh_drops_withdrawn_keys():
    issuer = Issuer(named("a"))
    await issuer.set.find("a")
    issuer.keys = [named("b", 1)]
    issuer.now += 600
    assert issuer.set.find_now("a")
    await settle(issuer)
    assert issuer.asked == 2
    assert await refusal(issuer.set, "a") == (401, "unauthorized")


async def test_an_idle_node_refreshes_its_keys_before_it_accepts_a_token():
    issuer = Issuer(named("a"))
    await issuer.set.find("a")
    issuer.keys = [named("b", 1)]
    issuer.now += 3600
    assert await refusal(issuer.set, "a") == (401, "unauthorized")


async def test_cached_keys_survive_one_day_of_outage():
    issuer = Issuer(named("a"))
    await issuer.set.find("a")
    issuer.away = True
    issuer.now += 86000
    assert await issuer.set.find("a")
    await settle(issuer)
    assert issuer.set.find_now("a")
    issuer.now += 1000
    assert await refusal(issuer.set, "a") == (503, "access_unavailable")


async def test_unreachable_jwks_url_gives_503(caplog):
    issuer = Issuer(named("a"))
    issuer.away = True
    assert await refusal(issuer.set, "a") == (503, "access_unavailable")
    assert await refusal(issuer.set, "a") == (503, "access_unavailable")
    assert issuer.asked == 1
    assert "cannot fetch keys from access.jwks_url: no response" in caplog.text
    issuer.now += 10
    for _ in range(100):
        assert await refusal(issuer.set, "a") == (503, "access_unavailable")
    assert issuer.asked == 2
    issuer.away = False
    issuer.now += 10
    assert await issuer.set.find("a")


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"{}",
        b'{"keys": 5}',
        b'{"keys": [5]}',
        b'{"keys": []}',
        b'{"keys": [{"kty": "oct", "k": "c2VjcmV0", "kid": "a"}]}',
        b'{"keys": ' + b"[" * 9999,
    ],
)
async def test_response_without_keys_keeps_the_cache(body):
    issuer = Issuer(named("a"))
    await issuer.set.find("a")
    issuer.now += 600
    issuer.body = body
    assert issuer.set.find_now("a")
    await settle(issuer)
    assert issuer.asked == 2
    assert issuer.set.find_now("a")


async def test_aclose_cancels_pending_lookups():
    issuer = Issuer(named("a"))
    issuer.gate.clear()
    waiting = asyncio.create_task(issuer.set.find("a"))
    await asyncio.sleep(0)
    await issuer.set.aclose()
    assert issuer.closed
    with pytest.raises(asyncio.CancelledError):
        await waiting


async def test_change_counter_tracks_key_changes():
    issuer = Issuer(named("a"))
    await issuer.set.find("a")
    assert issuer.set.changes == 1
    for keys, changes in (([named("a")], 1), ([named("b", 1)], 2)):
        issuer.now += 700
        issuer.keys = keys
        issuer.set.find_now(None)
        await settle(issuer)
        assert issuer.set.changes == changes


async def test_a_cached_token_is_refused_once_its_key_is_withdrawn():
    issuer = Issuer(named("a"))
    verifier = TokenVerifier(issuer.set)
    signed = token(private_key("Ed25519", 0), "EdDSA", headers={"kid": "a"})
    for _ in range(2):
        await verifier.grant(signed)
    issuer.keys = [named("b", 1)]
    issuer.now += 600
    await verifier.grant(signed)
    await settle(issuer)
    with pytest.raises(AccessDenied, match="not signed by any of the issuer"):
        await verifier.grant(signed)


async def test_an_unknown_key_is_retryable_only_during_an_outage():
    issuer = Issuer(named("a"))
    await issuer.set.find("a")
    issuer.away = True
    for _ in range(2):
        assert await refusal(issuer.set, "b") == (503, "access_unavailable")
    issuer.away = False
    issuer.now += 10
    assert await refusal(issuer.set, "b") == (401, "unauthorized")


async def test_ed448_keys_verify():
    key = Ed448PrivateKey.generate()
    issuer = Issuer(OKPAlgorithm.to_jwk(key.public_key(), as_dict=True))
    assert (await TokenVerifier(issuer.set).grant(token(key, "EdDSA"))).user == "ada"
