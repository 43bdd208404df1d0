"""The messages on a consumer's survey subject.

Each is the MessagePack array ``[instance, id, held]``, where ``held`` is nil in a request. A survey
has a string as its id, and a notice has a float. Workers of earlier releases read this format.
"""

from __future__ import annotations

import msgspec


class SurveyMessage(msgspec.Struct, array_like=True):
    """The request of a `Survey`, or with ``held``, a worker's response."""

    instance: str
    survey_id: str
    held: dict[int, int] | None = None


class AckWaitNotice(msgspec.Struct, array_like=True):
    """Announces a shorter ``ack_wait``.

    Workers of 0.9.0 and earlier take it for a survey's request, and send it back with ``held``.
    """

    instance: str
    seconds: float
    held: dict[int, int] | None = None


def decode_message(data: bytes) -> SurveyMessage | AckWaitNotice:
    """Decode a message from the survey subject."""
    instance, message_id, held = msgspec.msgpack.decode(data)
    if isinstance(message_id, float):
        return AckWaitNotice(instance, message_id, held)
    return SurveyMessage(instance, message_id, held)
