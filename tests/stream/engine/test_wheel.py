from hypothesis import given
from hypothesis import strategies as st

from tidegate.stream.engine.wheel import GRAIN, Wheel

times = st.floats(0, 1000, allow_nan=False)


@given(st.lists(times), st.lists(times))
def test_timers_fire_once_within_one_grain(dues, looks):
    wheel = Wheel()
    for number, due in enumerate(dues):
        wheel.add(number, due)
    came = {}
    for now in [*sorted(looks), 2000.0]:
        for number in wheel.take(now):
            assert number not in came
            came[number] = now
            assert dues[number] <= now
        left = [due for number, due in enumerate(dues) if number not in came]
        assert all(due > now - GRAIN for due in left)
    assert sorted(came) == list(range(len(dues)))
    assert len(wheel) == 0
    assert wheel.next_due is None


def test_timers_fire_in_due_order():
    wheel = Wheel()
    for due in (3.0, 1.0, 2.0):
        wheel.add(due, due)
    assert wheel.next_due == 1.0
    assert wheel.take(2.5) == [1.0, 2.0]
    assert wheel.take(2.5) == []
    assert wheel.next_due == 3.0
