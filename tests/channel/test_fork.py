"""A subscription that takes over the unsent frames of a shared one."""

from tidegate import Channel


def test_control_frames_do_not_count_against_a_forks_limit():
    channel = Channel()
    shared = channel.subscribe(last_event_id=0)
    (control,) = shared.take()
    channel.publish("t")
    fork = shared.fork([control], 1, 10_000)
    assert not fork.evicted
    assert [event.type for event in fork.take()][:2] == ["replay_complete", "t"]
    channel.close()
