import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.gateway.streams.limits import Limits, Rate, StreamLimits

HERE = "127.0.0.1"
A, B = "203.0.113.7", "203.0.113.8"


def limits(**options):
    return Limits(
        StreamLimits(**{"per_user": None, "per_address": None, "per_second": None} | options)
    )


def test_default_limits():
    assert StreamLimits() == StreamLimits(per_user=32, per_address=256, per_second=2000)


@pytest.mark.parametrize("name", ["per_user", "per_address", "per_second"])
def test_limits_must_be_positive(name):
    with pytest.raises(ValueError, match=f"{name} must be at least 1"):
        StreamLimits(**{name: 0})


def test_user_limit_spans_addresses():
    counted = limits(per_user=2)
    assert counted.take("u", A, 0.0) is None
    assert counted.take("u", B, 0.0) is None
    assert counted.take("u", B, 0.0).kind == "stream_limit"
    assert counted.take("v", B, 0.0) is None
    counted.release("u", A, began=True)
    assert counted.take("u", B, 0.0) is None


def test_address_limit_spans_users():
    counted = limits(per_address=2, per_user=2)
    assert counted.take("u", A, 0.0) is None
    assert counted.take(None, A, 0.0) is None
    assert counted.take(None, A, 0.0).kind == "stream_limit"
    assert counted.take("u", A, 0.0).kind == "stream_limit"
    assert counted.take("u", B, 0.0) is None


def test_anonymous_clients_skip_the_user_limit():
    counted = limits(per_user=1)
    assert [counted.take(None, A, 0.0) for _ in range(5)] == [None] * 5


def test_ipv6_prefix_shares_one_limit():
    counted = limits(per_address=2)
    taken = [counted.take(None, f"2001:db8::{n:x}", 0.0) for n in range(1, 4)]
    assert [refusal is None for refusal in taken] == [True, True, False]
    assert counted.take(None, "2001:db8:0:1::1", 0.0) is None


def test_loopback_is_exempt():
    counted = limits(per_user=1, per_address=1, per_second=1)
    assert [counted.take("u", HERE, 0.0) for _ in range(5)] == [None] * 5
    counted.release("u", HERE, began=True)
    assert counted.counted == 0


def test_new_streams_are_rate_limited():
    counted = limits(per_second=3)
    taken = [counted.take(None, A, 5.0) for _ in range(4)]
    assert [refusal and refusal.kind for refusal in taken] == [None, None, None, "rate_limited"]
    assert counted.take(None, A, 5.3) is not None
    assert counted.take(None, A, 5.4) is None
    assert counted.take(None, A, 5.4) is not None


def test_rejected_stream_is_not_counted():
    counted = limits(per_user=1, per_second=2)
    assert counted.take("u", A, 0.0) is None
    for _ in range(5):
        assert counted.take("u", A, 0.0).kind == "stream_limit"
    assert counted.take("v", A, 0.0) is None
    assert counted.take("w", A, 0.0).kind == "rate_limited"
    counted.release("u", A, began=True)
    counted.release("v", A, began=True)
    assert counted.counted == 0


def test_unopened_stream_refunds_the_rate_limit():
    counted = limits(per_second=1)
    assert counted.take(None, A, 0.0) is None
    counted.release(None, A, began=False)
    assert counted.take(None, A, 0.0) is None
    counted.release(None, A, began=True)
    assert counted.take(None, A, 0.0) is not None


@given(
    st.integers(1, 50),
    st.lists(st.floats(0, 0.5, allow_nan=False), min_size=1, max_size=300),
)
def test_rate_holds_in_every_window(per_second, pauses):
    rate = Rate(per_second)
    now, taken = 1000.0, []
    for pause in pauses:
        now += pause
        if rate.take(now):
            taken.append(now)
    # Never more than what has been filled in since, and one second's worth.
    for first, began in enumerate(taken):
        for last in range(first, len(taken)):
            assert last - first + 1 <= per_second * (taken[last] - began + 1) + 1e-6


def test_sustained_rate_matches_the_limit():
    rate = Rate(100)
    # Three times as many come, for 10 s; the first second's worth waits at the start.
    taken = sum(rate.take(number / 300) for number in range(3001))
    assert taken in {1099, 1100}


def test_stopped_or_reversed_clock_does_not_refill():
    rate = Rate(1)
    assert rate.take(10.0)
    assert not rate.take(10.0)
    assert not rate.take(5.0)
    assert rate.take(11.0)
