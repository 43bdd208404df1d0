"""Creates the tables. Reversing it drops them, with any undelivered events."""

from __future__ import annotations

from typing import Any

from django.db import migrations

from tidegate.django.schema import create_tables, drop_tables


def _create(_: object, editor: Any) -> None:
    create_tables(editor.connection)


def _drop(_: object, editor: Any) -> None:
    drop_tables(editor.connection)


class Migration(migrations.Migration):  # type: ignore[misc]
    """Runs the same SQL that ``tidegate db sql`` prints."""

    initial = True
    operations = (migrations.RunPython(_create, _drop),)
