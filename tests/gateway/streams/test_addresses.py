import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.gateway.streams.addresses import UNKNOWN, Proxies, is_loopback, limit_key

PROXIES = Proxies(["10.0.0.0/8", "127.0.0.1", "fd00::/8"])


@pytest.mark.parametrize(
    ("peer", "forwarded", "client"),
    [
        ("10.0.0.1", [], "10.0.0.1"),
        ("10.0.0.1", [b"203.0.113.7"], "203.0.113.7"),
        ("10.0.0.1", [b"198.51.100.1, 203.0.113.7"], "203.0.113.7"),
        ("10.0.0.1", [b"198.51.100.1", b"203.0.113.7"], "203.0.113.7"),
        ("10.0.0.1", [b"203.0.113.7, 10.0.0.2,127.0.0.1"], "203.0.113.7"),
        ("10.0.0.1", [b"10.0.0.3, 10.0.0.2"], "10.0.0.3"),
        ("10.0.0.1", [b" 203.0.113.7:4711 "], "203.0.113.7"),
        ("10.0.0.1", [b"[2001:db8::1]:4711"], "2001:db8::1"),
        ("10.0.0.1", [b"[2001:db8::1]"], "2001:db8::1"),
        ("10.0.0.1", [b"2001:DB8:0::1"], "2001:db8::1"),
        ("fd00::1", [b"::ffff:203.0.113.7"], "203.0.113.7"),
        ("::ffff:10.0.0.1", [b"203.0.113.7"], "203.0.113.7"),
        (None, [b"203.0.113.7"], "203.0.113.7"),
        (None, [], "127.0.0.1"),
        ("", [], "127.0.0.1"),
    ],
)
def test_client_address_comes_from_trusted_proxy(peer, forwarded, client):
    assert PROXIES.client(peer, forwarded) == client


@pytest.mark.parametrize("invented", [b"127.0.0.1", b"10.0.0.9", b"x", b""])
def test_untrusted_forwarded_header_is_ignored(invented):
    assert PROXIES.client("203.0.113.7", [invented]) == "203.0.113.7"
    assert PROXIES.client("10.0.0.1", [invented + b", 203.0.113.7"]) == "203.0.113.7"
    assert Proxies([]).client("127.0.0.1", [invented]) == "127.0.0.1"


@pytest.mark.parametrize(
    "entry", [b"unknown", b"", b"x" * 70_000, b"1.2.3.4, ,", b"\xff", b"[", b"_a:1"]
)
def test_unparsable_address_becomes_unknown(entry):
    # Not the proxy itself, which on this machine would have no limits.
    assert PROXIES.client("127.0.0.1", [entry]) == UNKNOWN
    assert PROXIES.client("testclient", []) == UNKNOWN
    assert not is_loopback(UNKNOWN)
    assert limit_key(UNKNOWN) == UNKNOWN


def test_invalid_network_is_rejected():
    with pytest.raises(ValueError, match="nonsense"):
        Proxies(["nonsense"])


def test_proxy_chain_length_is_bounded():
    assert PROXIES.client("10.0.0.1", [b"10.0.0.1," * 7000 + b"10.0.0.2"]) == "10.0.0.1"


def test_ipv6_is_limited_per_64_prefix():
    assert limit_key("2001:db8:1:2::1") == limit_key("2001:db8:1:2:ffff::9")
    assert limit_key("2001:db8:1:3::1") != limit_key("2001:db8:1:2::1")
    assert limit_key("203.0.113.7") == "203.0.113.7"


def test_loopback_addresses_are_recognized():
    for name in ("127.0.0.1", "127.9.9.9", "::1", "0:0::1", "::ffff:127.0.0.1"):
        assert is_loopback(PROXIES.client(name, []))
    assert not any(is_loopback(address) for address in ("128.0.0.1", "::2", "10.0.0.1"))


@given(st.lists(st.binary(max_size=30), max_size=5))
def test_arbitrary_forwarded_header_yields_an_address(forwarded):
    client = PROXIES.client("10.0.0.1", forwarded)
    assert 0 < len(client) < 60
    assert limit_key(client)
