"""A handler may have passed its event to a task queue that pickles it, before an upgrade."""

import pickle

from tidegate.events import Envelope, RawEvent


def test_a_raw_event_from_0_5_0_unpickles():
    pickled = b"ctidegate.events.declaration\nRawEvent\np0\n(Va\np1\nI1\ntp2\nRp3\n."
    assert pickle.loads(pickled) == RawEvent("a", 1)


def test_the_envelope_class_from_0_5_0_unpickles():
    assert pickle.loads(b"ctidegate.events.envelope\nEnvelope\np0\n.") is Envelope
