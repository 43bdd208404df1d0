"""Tells a page what its POST submitted, so that it recognizes a form that may have been rejected.

js/src/blocks/rejections.ts compares the checksums with the forms' controls. A value is included
only if the block already shows it, so they reveal nothing new.
"""

from __future__ import annotations

import html
import zlib
from itertools import islice
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from tidegate._internal.private_names import warn_about_private_name

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

LOST_FORM: Final = "a refresh may replace a form that the server has rejected"
"""What happens if Tidegate cannot find the form data that the application has read."""

_MAX_FIELDS: Final = 500
"""Each is searched for in the block. Django accepts 1,000 by default."""

_TICKED: Final = "on"
"""What a checkbox without a value submits."""


def list_fields(form: Any) -> list[tuple[str, str]]:
    """Return the filled text fields of a framework's parsed form data, if there is any."""
    pairs: Iterable[tuple[str, Any]]
    if hasattr(form, "multi_items"):  # Starlette and Litestar
        pairs = form.multi_items()
    elif hasattr(form, "lists"):  # Django and Flask
        pairs = ((name, value) for name, values in form.lists() for value in values)
    else:
        return []
    texts = ((name, value.strip()) for name, value in pairs if isinstance(value, str))
    return list(islice(((name, value) for name, value in texts if value), _MAX_FIELDS))


def list_asgi_fields(request: Any, library: str) -> list[tuple[str, str]]:
    """Return the fields that the application has read from a request of Starlette or Litestar."""
    if not hasattr(request, "_form"):  # both constructors set it
        warn_about_private_name(library, "Request._form", LOST_FORM)
    return list_fields(getattr(request, "_form", None))


def encode_submission(path: str, fields: Sequence[tuple[str, str]], content: str) -> str:
    """Return eight hex digits for the path, and for each shown name and ``name=value``."""
    if not fields or "<" not in content:
        return ""
    shown = _normalize_lines(html.unescape(content))
    texts = {quote(path, safe="/:@!$&'()*+,;=")}
    for name, given in fields:
        if name not in shown:
            continue
        texts.add(name)
        value = _normalize_lines(given)
        if (value == _TICKED or value in shown) and "passw" not in name.lower():
            texts.add(f"{name}={value}")
    checksums = sorted(zlib.crc32(text.encode(errors="replace")) for text in texts)
    return "".join(f"{checksum:08x}" for checksum in checksums)


def _normalize_lines(text: str) -> str:
    """A browser submits CRLF, but a control's value has LF."""
    return text.replace("\r\n", "\n")
