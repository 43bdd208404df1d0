"""Finds the watched tables that a page reads without following any of their channels."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Set

    from tidegate.capture.channels import ChannelTemplate
    from tidegate.capture.reads import Recorder


def list_unfollowed(recorder: Recorder, ignored: Set[str]) -> dict[str, str]:
    """Return a line for each such table. A page without channels is not live, and has none."""
    found: dict[str, str] = {}
    if not recorder.channels:
        return found
    for models, recorded in list(recorder.tables.items()):
        by_table = models.map_tables()
        for table in sorted(recorded - ignored - models.list_exempt()):
            templates = by_table[table].templates if table in by_table else []
            is_followed = any(
                _may_give(template, channel)
                for template in templates
                for channel in recorder.channels
            )
            if templates and not is_followed:
                names = ", ".join(f'"{template.text}"' for template in templates)
                found[table] = f"  {table}: it publishes to {names}"
    return found


def _may_give(template: ChannelTemplate, channel: str) -> bool:
    """Return whether some row's values would turn the template into this channel."""
    if re.fullmatch(".+".join(map(re.escape, template.literals)), channel, re.DOTALL):
        return True
    # Of a name that is stored as a hash, only the namespace is left.
    namespace, is_hashed, _ = channel.partition("~")
    return bool(is_hashed) and template.text.startswith((namespace, "{"))
