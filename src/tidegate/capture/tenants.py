"""Keeps the channels of tenants apart whose rows are in different schemas or databases."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from tidegate.capture.channels import DATABASE, SCHEMA

if TYPE_CHECKING:
    from tidegate.capture.channels import ChannelTemplate
    from tidegate.capture.database import Database
    from tidegate.capture.graph import Watch


def locate_rows(database: Database, watch: Watch) -> dict[str, str | None]:
    """Return the values of ``{@schema}`` and ``{@database}`` for the current statement."""
    return {SCHEMA: database.get_facts(watch.table).schema, DATABASE: database.alias}


def warn_about_shared_channels(database: Database, watch: Watch) -> None:
    """Log once for each template that gives the rows of several tenants the same channels."""
    table = watch.table
    for template in watch.events.templates:
        field = _find_missing_field(database, watch, template)
        if field and template.text not in table.reported:
            table.reported.add(template.text)
            logging.getLogger("tidegate.live.tenants").warning(
                "%s Logged only once.", explain_shared_channel(table.name, template, field)
            )


def explain_shared_channel(table: str, template: ChannelTemplate, field: str) -> str:
    """Return the warning for a template that lacks `SCHEMA` or `DATABASE`."""
    prefix, colon, rest = template.text.partition(":")
    return (
        f"The table {table!r} is in several {field.removeprefix('@')}s, and the channel template "
        f"{template.text!r} does not tell them apart. Unless its values are unique across them, "
        f'one tenant receives the events of another. Use "{prefix}:{{{field}}}{colon}{rest}".'
    )


def _find_missing_field(database: Database, watch: Watch, template: ChannelTemplate) -> str | None:
    table = watch.table
    facts = database.get_facts(watch.table)
    has_schema = SCHEMA in template.fields
    has_database = DATABASE in template.fields
    if not has_schema:
        first = database.catalog.first_schemas.setdefault((table.schema, table.name), facts.schema)
        # Copies prove nothing if the model names its schema, or if each alias may have its own.
        is_fixed = facts.schema == table.schema or has_database
        if first != facts.schema or (facts.has_copies and not is_fixed):
            return SCHEMA
    if not has_database:
        first = watch.first_aliases.setdefault(facts.schema if has_schema else None, database.alias)
        if first != database.alias:
            return DATABASE
    return None
