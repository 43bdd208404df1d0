"""What a stream takes of the server that counts it: the argument ``place`` of `EventStream`."""

from __future__ import annotations

from typing import Protocol

from tidegate.stream.drain import DrainableStream

__all__ = ["AdmissionSlot", "AdmittedStream"]


class AdmittedStream(DrainableStream, Protocol):
    """A stream as its place knows it."""

    @property
    def name(self) -> str:
        """Its id."""


class AdmissionSlot(Protocol):
    """One stream's place among those that a server has.

    All is called on the event loop, must be quick, and raises nothing but what is said here.
    """

    def take(self) -> None:
        """Take the place, before anything is done for the stream.

        Raises:
            OpeningRefused: there is none now: the client may come back later.
            OpeningDenied: there will be none.
        """

    def began(self, stream: AdmittedStream) -> None:
        """The stream is open. At most once, behind `take`."""

    def ended(self) -> None:
        """The place is free again: once for each `take` that has not raised, however it ended.

        Also if the stream has never begun.
        """
