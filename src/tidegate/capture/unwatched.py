"""Finds the recorded tables that nothing watches, and suggests the line that would watch each.

A suggestion reuses a watched model's template, so that the page needs no further channel. If cards
have ``team:{board.team_id}``, it searches the forgotten model's foreign keys for a team's id.
"""

from __future__ import annotations

import logging
from collections import deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from tidegate.capture.channels import DATABASE, SCHEMA
from tidegate.capture.reads import strip_schema
from tidegate.capture.unfollowed import list_unfollowed
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Set

    from tidegate.capture.channels import ChannelTemplate
    from tidegate.capture.reads import Recorder


@dataclass(eq=False)
class Model:
    """A model of either ORM.

    Attributes:
        label: its name for the user.
        columns: by attribute, the column that it finally refers to, or else its own.
        key: the same for its primary key.
        nullable: the attributes whose columns may be null.
        parents: its many-to-one relations by attribute.
        templates: those with which it is watched.
    """

    label: str
    columns: dict[str, object]
    key: object
    nullable: set[str]
    parents: dict[str, Parent] = field(default_factory=dict)
    templates: list[ChannelTemplate] = field(default_factory=list)


class Parent(NamedTuple):
    """The target of a foreign key."""

    model: Model
    is_optional: bool


class Models(Protocol):
    """An application's models. Tables are named as `strip_schema` returns them."""

    def map_tables(self) -> dict[str, Model]:
        """Return the model to watch for each table, including those of many-to-many relations."""

    def list_covered(self) -> set[str]:
        """Return the tables that are watched, or that need not be."""

    def list_exempt(self) -> set[str]:
        """Return the tables that need not be watched or followed."""

    def format_watch(self, model: Model, template: str) -> str:
        """Return the code that watches a model."""

    def format_follow(self, prefix: str, fields: list[str]) -> str:
        """Return how a page follows the channel with this prefix and these tenant fields."""


def parse_tables(given: Any) -> set[str]:
    """Return the names of the tables, models or Django labels that a user has listed.

    Raises:
        ConfigError: an entry is none of those.
    """
    names = set()
    entries = given if isinstance(given, list | tuple | set | frozenset) else [given]
    for entry in entries:
        table = getattr(entry, "__table__", entry)  # of a SQLAlchemy model
        name = getattr(table, "fullname", entry)
        name = getattr(getattr(entry, "_meta", None), "db_table", name)  # of a Django model
        if not isinstance(name, str):
            raise ConfigError(
                f"{entry!r:.80} is not a table. Pass a list of models or table names."
            )
        names |= {name.lower(), strip_schema(name)}
    return names


def list_unwatched(recorder: Recorder, ignored: Set[str]) -> dict[str, str]:
    """Return a line of advice for each recorded table that nothing watches."""
    found = {}
    for models, recorded in list(recorder.tables.items()):
        tables = sorted(recorded)
        if not (unwatched := set(tables) - ignored - models.list_covered()):
            continue
        by_table = models.map_tables()
        # The page most likely follows the channels of the models that it shows.
        read = [by_table[name] for name in tables if name in by_table]
        watched = [model for model in read if model.templates]
        watched = watched or [model for model in by_table.values() if model.templates]
        for table in sorted(unwatched):
            if (model := by_table.get(table)) is None:
                found[table] = f"  {table}: it has no model, so publish an event when you write it"
            elif model.label.lower() not in ignored:
                found[table] = f"  {table}: {_suggest_watch(models, model, watched)}"
    return found


def log_unwatched(recorder: Recorder, path: str, logged: set[str], setting: str) -> None:
    """Log the tables that cannot update a page, except those in ``logged``, and add them there."""
    # Created late, because Alembic's default env.py disables the loggers that already exist.
    log = logging.getLogger("tidegate.live.unwatched")
    try:
        found = list_unwatched(recorder, logged)
        unfollowed = list_unfollowed(recorder, logged)
    except Exception:  # advice must not fail the request
        log.exception("Could not check whether the tables of %r are watched.", path)
        return
    if found:
        logged.update(found)
        log.warning(
            "A refresh of %r read tables that nothing watches, so their changes will not update "
            "the page:\n%s\nIf the page need not follow a table, list it in %s. Each is logged "
            "only once.",
            path,
            "\n".join(found.values()),
            setting,
        )
    if unfollowed:
        logged.update(unfollowed)
        log.warning(
            "A refresh of %r read watched tables, but the page follows none of their channels, so "
            "their changes will not update it:\n%s\nThe page follows %.500s. Add the missing "
            "channel to it, or list the table in %s. Each is logged only once.",
            path,
            "\n".join(unfollowed.values()),
            repr(sorted(recorder.channels)),
            setting,
        )


def _suggest_watch(models: Models, model: Model, watched: list[Model]) -> str:
    known = [(other, template) for other in watched for template in other.templates]
    # A constant channel fits every model, so it is the last choice.
    with_paths = [(other, template) for other, template in known if template.paths]
    constant = [(other, template) for other, template in known if not template.paths]
    for other, template in with_paths + constant:
        if (line := _reuse_template(models, model, other, template)) is not None:
            return line
    # No foreign key leads to a known channel, as from a tag. The model needs one of its own.
    used = {name for _, template in known for name in template.fields}
    prefix = model.label.lower()
    tenant: list[str] = [name for name in (DATABASE, SCHEMA) if name in used]
    line = models.format_watch(model, prefix + "".join(f":{{{name}}}" for name in tenant))
    return f"{line}  # and {models.format_follow(prefix, tenant)}"


def _reuse_template(
    models: Models, model: Model, watched: Model, template: ChannelTemplate
) -> str | None:
    """Return the watch that gives ``model`` the channels of ``watched``, if its keys lead there."""
    paths = {path: _translate_path(path, watched, model) or "" for path in template.paths}
    if not all(paths.values()):
        return None
    names = [f"{{{paths.get(name, name)}}}" for name in template.fields]
    line = models.format_watch(model, "{}".join(template.literals).format(*names))
    if nullable := [key for path in paths.values() if (key := _find_nullable(model, path))]:
        line += (
            f"  # rows without {' or '.join(dict.fromkeys(nullable))} are not announced; "
            "if the page shows them, add a second template"
        )
    return line


def _find_nullable(model: Model, path: str) -> str | None:
    """Return a path up to its first step that may be null, if it has one."""
    *relations, last = path.split(".")
    for length, name in enumerate(relations, 1):
        model, is_optional = model.parents[name]
        if is_optional:
            return ".".join(relations[:length])
    return path if last in model.nullable else None


def _translate_path(path: str, watched: Model, model: Model) -> str | None:
    """Return the path from ``model`` to the value that ``path`` reaches from ``watched``."""
    *relations, last = path.split(".")
    end = watched
    for name in relations:
        if name not in end.parents:
            return None
        end = end.parents[name].model
    wanted = end.columns.get(last)
    routes = _find_routes(model)
    is_key = not relations and wanted is watched.key  # a child has that in its own foreign key
    if watched in routes and not routes[watched].is_optional and not is_key:
        # A comment belongs to its card's owner rather than to its own author.
        return routes[watched].prefix + path
    for reached, route in sorted(routes.items(), key=lambda item: item[1].is_optional):
        for name, column in reached.columns.items():
            if column is wanted:
                return route.prefix + name
    return last if last.endswith("_id") and last in model.columns else None  # no foreign key


class _Route(NamedTuple):
    prefix: str  # such as "card.board."
    is_optional: bool


def _find_routes(start: Model) -> dict[Model, _Route]:
    """Return the shortest path to each model that foreign keys lead to, nearest first."""
    routes = {start: _Route("", is_optional=False)}
    pending = deque([start])
    while pending:
        model = pending.popleft()
        prefix, is_optional = routes[model]
        for name, parent in sorted(model.parents.items(), key=lambda item: item[1].is_optional):
            if parent.model not in routes:
                routes[parent.model] = _Route(f"{prefix}{name}.", is_optional or parent.is_optional)
                pending.append(parent.model)
    return routes
