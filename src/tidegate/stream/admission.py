"""Admission control for streams: the ``place`` argument of `EventStream`."""

from __future__ import annotations

from typing import Protocol

from tidegate.stream.drain import DrainableStream


class AdmittedStream(DrainableStream, Protocol):
    """An open stream, as passed to `AdmissionSlot.began`."""

    @property
    def name(self) -> str:
        """The stream id."""


class AdmissionSlot(Protocol):
    """One stream's slot within a server's stream limits, as from `Gateway.place_of`."""

    # Methods run on the event loop, must be fast and may raise only the documented errors.
    #
    # A slot may also have the attribute `is_withdrawn`. It is read when the stream has subscribed,
    # which can be seconds after `take`. If it is true, the stream ends without an event.

    def take(self) -> None:
        """Acquire the slot, before any other work for the stream.

        Raises:
            OpeningRefused: no slot is free. The client may retry later.
            OpeningDenied: the refusal is permanent.
        """

    def began(self, stream: AdmittedStream) -> None:
        """Register the open stream. Called at most once, after `take`."""

    def ended(self) -> None:
        """Release the slot. Called once per successful `take`, even if the stream never opened."""


def is_withdrawn(slot: AdmissionSlot | None) -> bool:
    """Read a slot's optional attribute of this name."""
    return getattr(slot, "is_withdrawn", False) is True
