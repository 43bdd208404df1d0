"""Output of ``tidegate tail``."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from tidegate.cli.causes import explain_unreachable
from tidegate.cli.console import bold, dim, print_status, styled, write_line
from tidegate.cli.render import compact, format_timestamp, printable

if TYPE_CHECKING:
    from tidegate.client import StreamEvent, StreamState


class Printer:
    """Prints events on stdout, as text or JSON envelopes, and connection status on stderr."""

    def __init__(self, as_json: bool, url: str) -> None:
        self._url = url
        self._as_json = as_json
        self._styled = styled(sys.stdout)

    def event(self, event: StreamEvent) -> None:
        """Print an event. Raises the errors of `write_line`."""
        if self._as_json:
            line = compact(event.envelope)
        else:
            place = f"{event.id!s:>6} {format_timestamp(event.meta)}"
            if event.channel is not None:
                place += f" {event.channel}"
            kind = bold(printable(event.type), self._styled)
            line = f"{dim(printable(place), self._styled)} {kind} {compact(event.data)}"
        write_line(line)

    def control(self, event: StreamEvent) -> None:
        """Print a control frame, summarizing ``stream_open``."""
        match event.type, event.data:
            case "stream_cursor", _:
                pass  # only advances the cursor
            case "stream_open", {"channels": dict(channels), "denied": dict(denied)}:
                self.print_status(f"open: {', '.join(map(str, channels))}")
                for name, code in denied.items():
                    self.print_status(f"subscription denied: {name}, {code}")
            case type_, data:
                self.print_status(f"{type_} {compact(data)}")

    def state(self, state: StreamState) -> None:
        """Print the delay and reason of a reconnect."""
        if state.phase == "waiting":
            cause = explain_unreachable(state.cause, self._url) or state.cause
            self.print_status(f"retrying in {state.delay:.1f} s: {cause}")

    def print_status(self, text: str) -> None:
        """Print a status line."""
        print_status(text)
