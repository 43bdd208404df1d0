from tidegate.stream.engine.phases import Ending


def test_a_client_is_reading_as_long_as_less_is_left_now_and_then():
    ending = Ending(5.0, graceful=True, now=0.0)
    assert ending.is_read(100, 5.0, 10.0)
    assert ending.is_read(100, 14.9, 10.0)
    assert ending.is_read(99, 20.0, 10.0)
    assert ending.is_read(99, 29.9, 10.0)
    assert not ending.is_read(99, 30.0, 10.0)


def test_more_than_before_is_no_progress():
    ending = Ending(5.0, graceful=True, now=0.0)
    assert ending.is_read(100, 1.0, 10.0)
    assert not ending.is_read(200, 11.0, 10.0)


def test_who_may_read_on_takes_his_time_when_all_is_written():
    ending = Ending(1.0, graceful=False, now=0.0)
    ending.may_finish_reading = True
    assert not ending.graceful
    ending.linger(5.0)
    assert ending.graceful
    assert ending.deadline == 5.0


def test_nobody_else_does():
    ending = Ending(1.0, graceful=False, now=0.0)
    ending.linger(5.0)
    assert not ending.graceful
    assert ending.deadline == 1.0
