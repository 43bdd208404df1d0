import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.stream.drain import reconnect_delay_ms


def returns(count, seconds, retry_ms, *, alone):
    """Return the reconnect times of a number of streams, in seconds since the drain started."""
    places = [(number + 0.5) / count for number in range(count)]
    options = {"seconds": seconds, "retry_ms": retry_ms, "alone": alone}
    return [
        seconds * place + reconnect_delay_ms(place, count, **options) / 1000 for place in places
    ]


@given(
    count=st.integers(2, 5000),
    seconds=st.floats(0, 300),
    retry_ms=st.integers(1, 60_000),
    alone=st.booleans(),
)
def test_reconnect_delays_are_evenly_spaced(count, seconds, retry_ms, alone):
    times = returns(count, seconds, retry_ms, alone=alone)
    step = (times[-1] - times[0]) / (count - 1)
    for number, time in enumerate(times):
        assert time == pytest.approx(times[0] + step * number, rel=1e-6)
    assert step >= 0.99 / 1000
    assert times[0] >= 0.8 * retry_ms / 1000


@given(seconds=st.floats(0, 300), place=st.floats(0, 1), count=st.integers(1, 100_000))
def test_single_node_reconnects_wait_for_drain(seconds, place, count):
    wait = reconnect_delay_ms(place, count, seconds=seconds, retry_ms=1000, alone=True)
    assert seconds * place + wait / 1000 >= seconds


def test_no_spread_uses_default_delay():
    waits = [
        reconnect_delay_ms(p, 10, seconds=0, retry_ms=3000, alone=True) for p in (0.0, 0.5, 1.0)
    ]
    assert waits == pytest.approx([2400, 3000, 3600])


def test_cluster_caps_delay_during_long_drain():
    assert reconnect_delay_ms(1.0, 1000, seconds=300, retry_ms=3000, alone=False) == pytest.approx(
        12_400
    )
