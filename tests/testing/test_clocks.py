"""The manual clock for tests."""

from tidegate.testing.clocks import ManualClock


def test_manual_clock_advances_and_rewinds():
    clock = ManualClock(100.0)
    assert clock() == 100.0
    clock.advance(2.5)
    assert clock() == 102.5
    clock.advance(-50.0)
    assert clock() == clock.now == 52.5
