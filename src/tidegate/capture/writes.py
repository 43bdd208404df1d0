"""A statement, as far as `observation` needs to know it. Each ORM has a subclass."""

from __future__ import annotations

from abc import ABC, abstractmethod
from datetime import date
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple
from uuid import UUID

from tidegate.capture.graph import is_assigned

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence, Set

    from tidegate.capture.database import Database
    from tidegate.capture.graph import Cascade, Key, Link, Row, Table


Verb = Literal["insert", "update", "delete"]

COMPUTED: Final = object()
"""Stands for a value that the database computes from an expression."""

PURE_FUNCTIONS: Final = frozenset(
    {
        *("abs", "ceil", "ceiling", "floor", "mod", "round", "sign", "greatest", "least"),
        *("coalesce", "nullif", "ifnull", "count", "min", "max", "sum", "avg"),
        *("lower", "upper", "length", "char_length", "trim", "ltrim", "rtrim", "concat"),
        *("substr", "substring", "replace", "left", "right", "json_extract"),
        *("now", "current_timestamp", "current_date", "date", "datetime", "date_trunc"),
        *("row_number", "rank", "dense_rank"),
    }
)
"""The SQL functions that a repeated condition may call."""

_MAX_BIGINT: Final = 2**63 - 1


class Conflict(Enum):
    """What an insert does with a row that exists."""

    FAIL = auto()
    SKIP = auto()
    UPDATE = auto()
    REPLACE = auto()


class NamedKeys(NamedTuple):
    """The primary keys that a condition names. The statement writes no other row."""

    keys: list[Key]
    is_exact: bool  # whether the condition requires nothing else of those rows


class Write(ABC):
    """One execution of a statement on one table. Values are as the driver receives them.

    Attributes:
        database: its connection, which the caller sets if it has links or cascades.
        assigned: the names of the columns that an update or an upsert sets.
        links: the table's links for which it can cause events.
        compared: those links that publish only if a column that they do not ignore has changed.
        is_bulk: false if it writes objects, so that watches with ``bulk=False`` apply.
        qualifier: the SQL by which ``RETURNING`` refers to the table.
        can_return: whether the ORM and the driver allow us to append ``RETURNING``.
        has_returning: whether it has its own ``RETURNING`` of the table's columns.
        is_many: whether it runs with several sets of parameters.
        is_slow_to_return: whether ``RETURNING`` would cost a round trip for each of those.
        counter: the name of the column in which the database numbers new rows.
    """

    database: Database
    table: Table
    verb: Verb
    links: Sequence[Link]
    qualifier: str
    assigned: Set[str] = frozenset()
    compared: Collection[Link] = ()
    conflict = Conflict.FAIL
    is_bulk = True
    can_return = True
    has_returning = False
    is_many = False
    is_slow_to_return = False
    counter: str | None = None

    @property
    def assigned_unique(self) -> set[str]:
        """The assigned columns whose change makes PostgreSQL take its strongest row lock."""
        indexes = self.database.get_facts(self.table).unique
        return {name for index in indexes for name in index if name in self.assigned}

    def list_cascades(self) -> list[Cascade]:
        """Return the foreign keys through which it can make the database write other rows."""
        deletes = self.verb == "delete" or self.conflict is Conflict.REPLACE
        return [
            cascade
            for cascade in self.table.cascades
            if (deletes and cascade.on_delete)
            or (cascade.on_update and is_assigned(cascade.hop.target, self.assigned))
        ]

    def can_cause_events(self) -> bool:
        """Return whether it needs observing. In a migration, drop the links that cannot work."""
        if self.database.is_migrating:
            self.links = [link for link in self.links if self.database.is_migrated(link.watch)]
        return bool(self.links or self.list_cascades())

    @abstractmethod
    def reads_columns(self) -> bool:
        """Return whether its condition certainly reads one of the table's columns."""

    @abstractmethod
    def is_repeatable(self) -> bool:
        """Return whether its condition consists only of constructs without side effects."""

    @abstractmethod
    def has_joins(self) -> bool:
        """Return whether a locking read with its condition would lock rows of other tables."""

    @abstractmethod
    def find_keys(self) -> NamedKeys | None:
        """Return the primary keys that its condition names, if it limits the write to them."""

    @abstractmethod
    def select(self, values: Sequence[str], suffix: str = "") -> list[Row]:
        """Repeat its condition in a query, for each set of parameters."""

    @abstractmethod
    def list_values(self) -> list[dict[str, Any]] | None:
        """Return the values by column: of each inserted row, or of each set of assignments.

        A column that the statement omits is absent. Returns ``None`` for ``INSERT ... SELECT``.
        """

    @abstractmethod
    def list_unique(self) -> list[tuple[str, ...]] | None:
        """Return the column names of each index on which an insert can conflict, if known."""


def is_plain_key(key: Key) -> bool:
    """Return whether a condition's values can be converted to their columns' types safely."""
    return all(map(_is_plain_value, key))


def _is_plain_value(value: object) -> bool:
    if isinstance(value, int):
        return abs(value) <= _MAX_BIGINT
    return isinstance(value, str | bytes | memoryview | UUID | date)
