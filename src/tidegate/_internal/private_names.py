"""Reports that another library has changed a private name; see private_names.md."""

from __future__ import annotations

import logging
from functools import cache


@cache
def warn_about_private_name(library: str, name: str, effect: str) -> None:
    """Log once per process that ``library`` lacks ``name``. All arguments are constants."""
    logging.getLogger("tidegate.live").warning(
        "%s no longer uses %s, so %s. Upgrade Tidegate, or use the previous version of %s.",
        library,
        name,
        effect,
        library,
    )
