"""The ``tidegate.transport`` ASGI extension, which gives a stream control over its socket.

Plain ASGI cannot abort a write that is blocked by a non-reading client. A supporting server puts a
dict of these callables in ``scope["extensions"]["tidegate.transport"]``:

``reset()``
    Reset the connection and discard unsent data. Idempotent, never raises and runs no callbacks.

``vanished(seconds)``
    Whether the peer owes an acknowledgement and has been silent for that long. False for a live
    peer that is not reading.

``buffered()``
    The number of bytes that the kernel has not accepted yet.

``await flush()``
    Wait until the kernel has accepted everything or the connection is closed.

``hold()``
    Call after starting a long-lived response. Client input is then read, to detect a disconnect,
    and discarded. Any input disables keep-alive, and more than 64 KiB resets the connection.

`tidegate.stream.DetachProtocol` implements it for uvicorn.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypedDict

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping
    from typing import Any


EXTENSION: Final = "tidegate.transport"


class TransportExtension(TypedDict):
    """The value of ``scope["extensions"]["tidegate.transport"]``."""

    reset: Callable[[], None]
    vanished: Callable[[float], bool]
    buffered: Callable[[], int]
    flush: Callable[[], Awaitable[None]]
    hold: Callable[[], None]


def transport_of(scope: Mapping[str, Any]) -> TransportExtension | None:
    """Return the request's transport extension, or ``None``."""
    extensions = scope.get("extensions")
    offered: TransportExtension | None = extensions.get(EXTENSION) if extensions else None
    return offered
