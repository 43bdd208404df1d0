"""Keeps Tidegate's log working after an application has run its migrations."""

from __future__ import annotations

import logging
from typing import Final

_LOG: Final = logging.getLogger("tidegate.live")


def enable_loggers() -> None:
    """Undo ``disable_existing_loggers`` for Tidegate's loggers. Levels and handlers still apply.

    Alembic's standard ``env.py`` disables every logger, and a refused client is referred to the
    log. This is cheap enough to call for each request.
    """
    if _LOG.disabled:
        for name, logger in _LOG.manager.loggerDict.copy().items():
            if name.partition(".")[0] == "tidegate" and isinstance(logger, logging.Logger):
                logger.disabled = False
