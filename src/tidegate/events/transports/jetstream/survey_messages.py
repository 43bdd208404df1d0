"""The messages on a consumer's survey subject.

Each is the MessagePack array ``[instance, id, held]``, where ``held`` is nil in a request. A survey
has a string as its id, and a notice has a float. Workers unpack exactly these three fields.
"""

from __future__ import annotations

import msgspec


class SurveyMessage(msgspec.Struct, array_like=True):
    """The request of a `Survey`, or with ``held``, a worker's response."""

    instance: str
    survey_id: str
    held: dict[int, int] | None = None


class AckWaitNotice(msgspec.Struct, array_like=True):
    """Announces a shorter ``ack_wait``. No worker responds to it."""

    instance: str
    seconds: float
    held: None = None  # completes the array


def decode_message(data: bytes) -> SurveyMessage | AckWaitNotice:
    """Decode a message from the survey subject."""
    instance, message_id, held = msgspec.msgpack.decode(data)
    if isinstance(message_id, float):
        return AckWaitNotice(instance, message_id)
    return SurveyMessage(instance, message_id, held)
