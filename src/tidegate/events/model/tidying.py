"""The differences between two JSON values that come from tidying a value twice. No I/O.

``text.strip()[:100]`` can end in a space, which a second run removes. ``list(set(ids))`` can change
its order, and dividing shares by their sum can change their last digits.
"""

from __future__ import annotations

import math
import string
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

_TOLERANCE: Final = 1e-12
_CUT_END: Final = string.whitespace + "-_"
"""What a cut can leave at the end of a text or a slug. At the start, a hyphen could be a sign."""


def is_near(written: object, again: object) -> bool:
    """Return whether two values are equal, except for a float's last digits or for padding."""
    if written == again:
        return True
    if type(written) is float and type(again) is float:
        return math.isclose(written, again, rel_tol=_TOLERANCE)
    if type(written) is str and type(again) is str:
        return _trim(written) == _trim(again)
    return False


def is_reordered(written: Sequence[Any], again: Sequence[Any]) -> bool:
    """Return whether two lists have the same scalars, in any order."""
    if len(written) != len(again) or any(isinstance(item, dict | list) for item in written):
        return False
    return all(map(is_near, sorted(written, key=_rank), sorted(again, key=_rank), strict=True))


def _trim(text: str) -> str:
    return text.strip().rstrip(_CUT_END)


def _rank(item: object) -> tuple[float, str]:
    if isinstance(item, int | float):
        return item, ""
    return math.inf, repr(_trim(item) if isinstance(item, str) else item)
