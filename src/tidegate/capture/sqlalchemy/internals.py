"""Every private name of SQLAlchemy that capture uses, and a check that they still exist."""

from __future__ import annotations

import inspect
from functools import cache
from typing import TYPE_CHECKING, Any, Final, NoReturn

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.engine.default import DefaultExecutionContext

from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence


_PARAMETERS_POSITION: Final = 5
"""Where ``parameters`` stands among the arguments of ``_init_compiled``."""

_UPDATING_CLAUSES: Final = ("on_conflict_do_update", "on_duplicate_key_update")


class RemembersParameters:
    """Extends an execution context, which otherwise replaces the parameters that it was given."""

    # No default: if SQLAlchemy stops calling the method below, reading this is reported as a miss.
    given_parameters: Sequence[dict[str, Any]]

    @classmethod
    def _init_compiled(cls, *args: Any, **options: Any) -> Any:
        context = super()._init_compiled(*args, **options)  # type: ignore[misc]
        context.given_parameters = args[_PARAMETERS_POSITION]
        return context


def read_parameters(context: Any) -> Sequence[dict[str, Any]]:
    """Return each set of values by parameter name, with defaults, and with lists still whole."""
    compiled = context.compiled
    if not (compiled.post_compile_params or compiled.literal_execute_params):
        return context.compiled_parameters  # type: ignore[no-any-return]
    given = context.given_parameters[0] if context.given_parameters else None
    whole = compiled.construct_params(
        given, extracted_parameters=context.extracted_parameters, escape_names=False
    )
    return [whole | context.compiled_parameters[0]]


def is_streamed(context: Any) -> bool:
    """Return whether a statement runs on a server-side cursor."""
    return bool(context._is_server_side)


def strip_annotations(element: Any) -> Any:
    """Return the Core table or column behind what the ORM has annotated."""
    return element._deannotate() if element._annotations else element


def is_remote(column: Any) -> bool:
    """Return whether a column of a relationship's join belongs to the related row."""
    return "remote" in column._annotations


def list_conditions(statement: Any) -> Sequence[Any]:
    """Return the terms of an update's or a delete's ``WHERE``."""
    return statement._where_criteria  # type: ignore[no-any-return]


def list_returned(compiled: Any) -> Sequence[Any]:
    """Return the elements of a statement's own ``RETURNING``. The public list may omit ``*``."""
    return compiled.effective_returning or compiled.dml_compile_state.statement._returning  # type: ignore[no-any-return]


def list_joined_tables(state: Any) -> Sequence[Any]:
    """Return the other tables in a compiled update or delete."""
    return state._extra_froms  # type: ignore[no-any-return]


def list_value_rows(state: Any) -> Sequence[dict[Any, Any]]:
    """Return the ``values()`` of a compiled statement, by column or key."""
    return state._multi_parameters or [state._dict_parameters or {}]


def get_conflict_clause(statement: Any) -> Any:
    """Return an insert's ``ON CONFLICT`` or ``ON DUPLICATE KEY``, if it has one."""
    return statement._post_values_clause


def list_conflict_updates(clause: Any) -> list[Any]:
    """Return the keys of ``ON CONFLICT DO UPDATE`` or ``ON DUPLICATE KEY UPDATE``.

    Raises:
        AttributeError: the clause keeps them elsewhere. It must not pass for ``DO NOTHING``.
    """
    if clause is None:
        return []
    if hasattr(clause, "clauses"):  # SQLite allows several
        return [key for part in clause.clauses for key in list_conflict_updates(part)]
    values = getattr(clause, "update_values_to_set", None) or vars(clause).get("update", ())
    keys = list(dict(values))
    if not keys and getattr(clause, "__visit_name__", None) in _UPDATING_CLAUSES:
        raise AttributeError(f"SQLAlchemy {sa.__version__} no longer shows what an upsert sets")
    return keys


def list_prefixes(statement: Any) -> Sequence[tuple[Any, str | None]]:
    """Return each text of ``prefix_with`` and its dialect."""
    return statement._prefixes  # type: ignore[no-any-return]


def has_modifiers(query: Any) -> bool:
    """Return whether a query locks rows, or has text that SQLAlchemy does not interpret."""
    names = "_for_update_arg", "_prefixes", "_suffixes"
    return any(getattr(query, name, None) not in (None, ()) for name in names)


def get_property(mapper: Any, name: str) -> Any:
    """Return a mapper's property without configuring it, or ``None``."""
    return mapper._props.get(name)


def list_properties(mapper: Any) -> Iterable[Any]:
    """Return a mapper's properties without configuring it."""
    return mapper._props.values()  # type: ignore[no-any-return]


def has_secondary(relation: Any) -> bool:
    """Return whether a relationship, which may not be configured, has a table in between."""
    return relation._init_args.secondary.argument is not None


def list_registries() -> set[Any]:
    """Return the registries of all mapped classes in this process."""
    return orm.mapperlib._all_registries()


def has_class(registry: Any, name: str) -> bool:
    """Return whether a class of that name has been defined."""
    return name in registry._class_registry


def get_deleted(session: Any) -> dict[Any, Any]:
    """Return the states that a session will delete, in the order of the calls."""
    return session._deleted  # type: ignore[no-any-return]


def is_flushing(session: Any) -> bool:
    """Return whether a session's flush is running."""
    return bool(session._flushing)


def raise_driver_error(connection: Any, error: Exception, sql: str, cursor: Any) -> NoReturn:
    """Raise a driver's error as SQLAlchemy would, which also detects a lost connection."""
    connection._handle_dbapi_exception(error, sql, None, cursor, None)
    raise error


@cache
def check_internals() -> None:
    """Fail at startup, and not in a write, if this SQLAlchemy lacks one of the names.

    Raises:
        ConfigError: it does.
    """
    table = sa.Table("probe", sa.MetaData(), sa.Column("id", sa.Integer, primary_key=True))
    compiled = table.update().values(id=1).compile()
    registry = orm.registry()
    mapper: Any = registry.map_imperatively(type("Probe", (), {}), table)
    owners: dict[Any, Sequence[str]] = {
        DefaultExecutionContext: ("_init_compiled", "_is_server_side"),
        sa.Connection: ("_handle_dbapi_exception",),
        table: ("_annotations", "_deannotate"),
        table.update(): ("_where_criteria", "_returning"),
        table.insert(): ("_post_values_clause", "_prefixes"),
        table.select(): ("_for_update_arg", "_prefixes", "_suffixes"),
        compiled: ("ctes",),
        compiled.dml_compile_state: ("_extra_froms", "_multi_parameters", "_dict_parameters"),
        mapper: ("_props",),
        orm.relationship(): ("_init_args",),
        orm.mapperlib: ("_all_registries",),
        registry: ("_class_registry",),
        orm.Session(): ("_deleted", "_flushing"),
    }
    missing = [name for owner in owners for name in owners[owner] if not hasattr(owner, name)]
    registry.dispose()
    if "_init_compiled" not in missing and _have_parameters_moved():
        missing.append("the same arguments for _init_compiled")
    if missing:
        raise ConfigError(
            f"SQLAlchemy {sa.__version__} no longer has {', '.join(missing)}, which Tidegate needs "
            "to watch models. Upgrade Tidegate, or use an earlier SQLAlchemy."
        )


def _have_parameters_moved() -> bool:
    method = inspect.getfullargspec(inspect.unwrap(DefaultExecutionContext._init_compiled))
    if method.varargs:  # another library's wrapper hides the names
        return False
    names = method.args[1:]  # without `cls`
    return "parameters" not in names or names.index("parameters") != _PARAMETERS_POSITION
