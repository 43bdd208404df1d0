"""The events that a change to a watched model's row causes."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from tidegate.errors import ConfigError
from tidegate.events.envelope import check_type
from tidegate.live.channels import ChannelTemplate
from tidegate.live.frames import LiveEvent

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    _Values = Mapping[str, Any]


_WORD_BOUNDARY: Final = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


class ModelEvents:
    """Maps a row's old and new values to events.

    Args:
        model: the class name. ``OrderLine`` publishes ``order_line.created`` and so on.
        channel: one or more channel templates.
        keys: the primary key's attributes.
        fields: other attributes to send.
        columns: all attributes that templates and ``fields`` may name.
        name: replaces the prefix that ``model`` gives.

    Attributes:
        needed: the attributes that `list_events` reads.

    Raises:
        ConfigError: a template is malformed, or an attribute is unknown.
        InvalidEventType: the prefix is invalid.
    """

    def __init__(
        self,
        model: str,
        channel: str | Sequence[str],
        *,
        keys: Sequence[str],
        fields: str | Iterable[str] = (),
        columns: Collection[str],
        name: str | None = None,
    ) -> None:
        texts = channel if isinstance(channel, list | tuple) and channel else [channel]
        self._templates = [ChannelTemplate(text) for text in texts]
        self._name = name or _WORD_BOUNDARY.sub("_", model).lower()
        check_type(f"{self._name}.created")
        self._keys = tuple(keys)
        self._sent = (*keys, *([fields] if isinstance(fields, str) else fields))
        in_channels = [field for template in self._templates for field in template.fields]
        self.needed = tuple(dict.fromkeys([*self._sent, *in_channels]))
        for field in self.needed:
            if field not in columns:
                raise ConfigError(
                    f"{model} has no column {field!r}. In channel and fields, use the names "
                    f"{', '.join(columns)}."
                )

    def list_events(self, old: _Values | None, new: _Values | None) -> list[LiveEvent]:
        """Return a change's events. ``old`` is ``None`` for an insert, and ``new`` for a delete.

        A channel that the row has left receives only the primary key. A changed primary key is a
        delete and an insert.
        """
        if old is None or new is None or any(old[key] != new[key] for key in self._keys):
            return [*self._build("deleted", old), *self._build("created", new)]
        current = self._build("updated", new)
        channels = {event.channel for event in current}
        left = self._build("updated", old, self._keys)
        return [event for event in left if event.channel not in channels] + current

    def _build(self, action: str, row: _Values | None, sent: Sequence[str] = ()) -> list[LiveEvent]:
        if row is None:
            return []
        data = {field: row[field] for field in sent or self._sent}
        channels = dict.fromkeys(template.fill(row) for template in self._templates)
        return [LiveEvent(one, f"{self._name}.{action}", data) for one in channels if one]
