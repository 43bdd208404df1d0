import math
from asyncio import CancelledError

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.errors import HandlerCrashed, Permanent
from tidegate.events.consume.retry import Retry

retries = st.builds(
    Retry,
    attempts=st.integers(1, 60),
    base=st.floats(0, 1e6),
    cap=st.floats(0, 1e6),
    jitter=st.floats(0, 1),
)


def crashed(error):
    crash = HandlerCrashed("a", "handler", "failed")
    crash.__cause__ = error
    return crash


def test_delays_double_until_the_cap():
    retry = Retry(attempts=8, base=1.0, cap=20.0, jitter=0)
    delays = [retry.delay(OSError(), attempt, 0.7) for attempt in range(1, 9)]
    assert delays == [1, 2, 4, 8, 16, 20, 20, None]


def test_jitter_stays_within_the_cap():
    retry = Retry(base=10.0, cap=21.0, jitter=0.2)
    assert [retry.delay(OSError(), 1, random) for random in (0, 0.5, 1)] == [8, 10, 12]
    assert [retry.delay(OSError(), 2, random) for random in (0, 0.5, 1)] == [16, 20, 21]


def test_the_first_call_counts_as_an_attempt():
    assert Retry(attempts=1).delay(OSError(), 1, 0.5) is None
    assert Retry(attempts=2).delay(OSError(), 1, 0.5) == 1


def test_unlimited_attempts():
    assert Retry(attempts=None).delay(OSError(), 10**9, 0.5) == 3600
    assert Retry(attempts=None).longest() == math.inf


def test_only_listed_errors_are_retried():
    retry = Retry(on=(OSError, KeyError))
    assert retry.delay(ConnectionError(), 1, 0.5) == 1
    assert retry.delay(ValueError(), 1, 0.5) is None
    assert Retry(on=OSError).delay(OSError(), 1, 0.5) == 1
    assert Retry().delay(KeyboardInterrupt(), 1, 0.5) is None


def test_retry_matches_the_original_error():
    retry = Retry(on=(OSError,))
    assert retry.delay(crashed(OSError()), 1, 0.5) == 1
    assert retry.delay(crashed(ValueError()), 1, 0.5) is None
    assert Retry().delay(crashed(None), 1, 0.5) == 1


@pytest.mark.parametrize("on", [Exception, HandlerCrashed, (KeyError, HandlerCrashed)])
@pytest.mark.parametrize("raised", [ValueError, CancelledError, SystemExit, None])
def test_retry_matches_handler_crashed(on, raised):
    crash = crashed(raised and raised())
    assert Retry(on=on).delay(crash, 1, 0.5) == 1
    assert Retry(on=KeyError).delay(crash, 1, 0.5) is None
    assert Retry(on=on).delay(crashed(Permanent("gone")), 1, 0.5) is None


def test_a_permanent_error_is_final():
    assert Retry().delay(Permanent("gone"), 1, 0.5) is None
    assert Retry().delay(crashed(Permanent("gone")), 1, 0.5) is None


@given(retries, st.integers(1, 2000), st.floats(0, 1))
def test_a_delay_is_never_negative_and_never_over_the_cap(retry, attempt, random):
    delay = retry.delay(OSError(), attempt, random)
    assert delay is None if attempt >= retry.attempts else 0 <= delay <= retry.cap


@given(retries)
def test_longest_is_the_sum_of_delays(retry):
    delays = [retry.delay(OSError(), attempt, 1.0) for attempt in range(1, retry.attempts)]
    assert sum(delays) == pytest.approx(retry.longest())


def test_longest_handles_huge_attempt_counts():
    assert Retry(attempts=10**12, base=1e-300).longest() < 1
    assert Retry(attempts=10**12, base=0).longest() == 0
    assert Retry(attempts=10**9, cap=1, jitter=0).longest() == 10**9 - 1


@pytest.mark.parametrize(
    "options",
    [
        {"attempts": 0},
        {"base": -1},
        {"base": math.nan},
        {"cap": math.inf},
        {"jitter": 1.1},
        {"jitter": math.nan},
        {"on": (int,)},
    ],
)
def test_invalid_options_are_rejected(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        Retry(**options)
