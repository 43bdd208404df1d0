from tidegate.stream.engine.phases import Ending


def test_shrinking_unread_bytes_count_as_progress():
    ending = Ending(5.0, graceful=True, now=0.0)
    assert ending.is_read(100, 5.0, 10.0)
    assert ending.is_read(100, 14.9, 10.0)
    assert ending.is_read(99, 20.0, 10.0)
    assert ending.is_read(99, 29.9, 10.0)
    assert not ending.is_read(99, 30.0, 10.0)


def test_growing_unread_bytes_are_not_progress():
    ending = Ending(5.0, graceful=True, now=0.0)
    assert ending.is_read(100, 1.0, 10.0)
    assert not ending.is_read(200, 11.0, 10.0)
