"""`StreamOptions`: the settings that all streams of a gateway or an application have in common."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

import msgspec

if TYPE_CHECKING:
    from tidegate.stream.responses import RefusalForm


class StreamOptions(msgspec.Struct, frozen=True):
    """Public constructors take these as keyword arguments, which `EventStream` documents.

    Raises:
        ValueError: a duration is not positive.
    """

    heartbeat: float = 15.0
    retry_ms: int = 3000
    write_timeout: float = 30.0
    max_age: float | None = None
    refusal: RefusalForm = "auto"

    def __post_init__(self) -> None:
        for name in ("heartbeat", "write_timeout", "max_age"):
            seconds = getattr(self, name)
            if seconds is None and name == "max_age":
                continue
            if seconds is None or seconds <= 0:
                raise ValueError(f"{name} must be positive, in seconds, not {seconds}")

    def to_arguments(self) -> dict[str, Any]:
        """Return the options as keyword arguments of `EventStream`."""
        return msgspec.structs.asdict(self)


intern_options: Final = lru_cache(maxsize=64)(StreamOptions)
"""Returns one instance for equal arguments, so that an idle stream holds only a reference."""
