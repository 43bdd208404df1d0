"""Checks for secrets that were copied from files or given to the wrong setting."""

from __future__ import annotations

import os.path
import re
from typing import Final

_URL: Final = re.compile(r"^(https?|file|s3|gs|vault)://|/\.well-known/", re.IGNORECASE)
# A slash alone proves nothing: base64 secrets contain them, also at the start.
_PATH: Final = re.compile(
    r"^(\.\.?|~|[A-Za-z]:|\$\{?[A-Z_]+\}?|file:)[/\\][\w ./\\@-]+$"
    r"|^/(app|config|data|etc|home|keys|mnt|opt|root|run|secrets|srv|tmp|usr|var|Users)/"
    r"|\.(?i:pem|pub|key|crt|cert?|der|json|jwks?|txt|secret)$"
)
_PADDING: Final = " \t\r\n\"'"


def strip_file_artifacts(text: str) -> str:
    """Remove the BOM and final line break that a value read from a file may carry."""
    return text.removeprefix("\ufeff").rstrip("\r\n")


def looks_like_url(text: str) -> bool:
    """Return whether a supposed secret is a URL."""
    return _URL.search(text.strip(_PADDING)) is not None


def looks_like_path(text: str) -> bool:
    """Return whether a supposed secret names an existing file or has the shape of a key's path."""
    text = text.strip(_PADDING)
    # Path.exists() raises for long names.
    return _PATH.search(text) is not None or os.path.exists(text)  # noqa: PTH110
