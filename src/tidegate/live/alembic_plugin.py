"""Makes Alembic's autogenerate keep Tidegate's tables, and install its PostgreSQL scripts.

Alembic 1.18 and later load this module while they are half imported, even if ``env.py`` never
mentions Tidegate. So it imports most of Alembic lazily, and nothing that needs an extra.
"""

from __future__ import annotations

from functools import cache
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator


OUTBOX_TABLE: Final = "tidegate.outbox"
"""The key of the outbox table in the ``info`` of metadata that `Live` uses."""

_IS_INSTALLED: Final = """
SELECT count(DISTINCT proname) = 2 FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace
WHERE proname IN ('tidegate_publish', 'tidegate_broker_append')
AND coalesce(nspname = CAST(:schema AS text), pg_function_is_visible(pg_proc.oid))"""


class _Plugin(ModuleType):
    """Alembic expects a module here, but its first releases with plugins expect a collection."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self

    def setup(self, plugin: Any) -> None:
        plugin.add_autogenerate_comparator(_compare, "schema", **_get_last_priority())


PLUGIN: Final = _Plugin("tidegate")
"""The ``alembic.plugins`` entry point. Only ``alembic.autogenerate.*`` is enabled by default."""


@cache
def register() -> None:
    """Add the comparison to an Alembic that has not loaded the plugin. Harmless if it has."""
    comparators = import_module("alembic.autogenerate").comparators
    comparators.dispatch_for("schema", **_get_last_priority())(_compare)


def _get_last_priority() -> dict[str, Any]:
    # Before 1.18 there are no priorities, and the last registration runs last.
    priorities = getattr(import_module("alembic.util"), "DispatchPriority", None)
    return {} if priorities is None else {"priority": priorities.LAST}


def _compare(context: Any, upgrade: Any, _schemas: object) -> None:
    import sqlalchemy as sa  # noqa: PLC0415
    from alembic.operations.ops import CreateTableOp, DropTableOp  # noqa: PLC0415

    scripts = _define_operation()
    dropped = {
        _find_table(op)
        for op in upgrade.ops
        if isinstance(op, DropTableOp) and op.table_name.startswith("tidegate_")
    }
    upgrade.ops[:] = [
        op for op in upgrade.ops if _find_table(op) not in dropped and type(op) is not scripts
    ]
    created = {op.table_name for op in upgrade.ops if isinstance(op, CreateTableOp)}
    for metadata in sa.util.to_list(context.metadata, []):
        if (table := metadata.info.get(OUTBOX_TABLE)) is None:
            continue
        # A migration that is generated on SQLite may later run on PostgreSQL.
        if table.name in created or (
            context.dialect.name == "postgresql"
            and not context.connection.scalar(sa.text(_IS_INSTALLED), {"schema": table.schema})
        ):
            upgrade.ops.append(scripts("install", table.schema))


@cache
def _define_operation() -> Any:
    from alembic.autogenerate import renderers  # noqa: PLC0415
    from alembic.operations import MigrateOperation  # noqa: PLC0415

    class Scripts(MigrateOperation):
        def __init__(self, action: str, schema: str | None) -> None:
            self.action, self.schema = action, schema

        def reverse(self) -> Scripts:
            return Scripts("uninstall" if self.action == "install" else "install", self.schema)

        def to_diff_tuple(self) -> tuple[str, str | None]:
            return f"{self.action}_tidegate", self.schema

    @renderers.dispatch_for(Scripts)
    def render(context: Any, op: Scripts) -> str:
        context.imports.add("import tidegate.live.schema")
        return f"tidegate.live.schema.{op.action}(op, schema={op.schema!r})"

    return Scripts


def _find_table(op: object) -> tuple[str | None, str | None]:
    return getattr(op, "schema", None), getattr(op, "table_name", None)
