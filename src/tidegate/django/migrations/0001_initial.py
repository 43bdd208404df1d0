"""Creates the tables. Reversing it keeps them, because they may hold undelivered events."""

from __future__ import annotations

from typing import Any

from django.db import migrations

from tidegate.django.schema import create_tables


def _create(_: object, editor: Any) -> None:
    create_tables(editor.connection)


class Migration(migrations.Migration):  # type: ignore[misc]
    """Runs the same SQL that ``tidegate db sql`` prints."""

    initial = True
    operations = (migrations.RunPython(_create, migrations.RunPython.noop),)
