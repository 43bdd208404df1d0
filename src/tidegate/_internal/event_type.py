"""The syntax of a domain event's type.

It is outside `tidegate.events`, so that declaring a watched model does not import the bus.
"""

from __future__ import annotations

import re
from typing import Final

from tidegate.errors import InvalidEventType

DLQ_PREFIX: Final = "tidegate-dlq."
"""The type prefix of dead letters. A prefixed type has at most 128 characters."""
MAX_TYPE: Final = 115

_TYPE = re.compile(rf"(?:{re.escape(DLQ_PREFIX)})?[a-zA-Z0-9._-]{{1,{MAX_TYPE}}}")


def check_type(event_type: object) -> None:
    """Raise `InvalidEventType` unless the type is 1 to 115 of ``A-Z a-z 0-9 . _ -``."""
    if not isinstance(event_type, str) or _TYPE.fullmatch(event_type) is None:
        raise InvalidEventType(event_type)
