"""Installs and checks the PostgreSQL broker's tables and functions (``broker.sql``)."""

from __future__ import annotations

import re
from importlib.resources import files
from typing import Final

BROKER_VERSION: Final = 1

# A log's statistics are always stale, so leave the planner no choice but index lookups.
_DISABLED: Final = "enable_seqscan enable_bitmapscan enable_hashjoin enable_mergejoin jit"
_MACROS: Final = {
    "now": "date_part('epoch', clock_timestamp())",
    "settings": "LANGUAGE plpgsql SET search_path FROM CURRENT SET lock_timeout = '8s'\n"
    "SET plan_cache_mode = force_generic_plan "
    + " ".join(f"SET {name} = off" for name in _DISABLED.split()),
    # Truncation would lock out readers.
    "vacuum": "autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_threshold = 2000, "
    "vacuum_truncate = off",
}


def quote_name(name: str) -> str:
    """Quote an SQL identifier."""
    return '"' + name.replace('"', '""') + '"'


def build_broker_schema(schema: str | None) -> str:
    """Return a PL/pgSQL block that creates what is missing. A repeat blocks no running node.

    It also replaces an earlier release's functions that return a table's row type. Their callers
    select columns by name, so they keep working. Nodes can do without ``tidegate_broker_store``,
    so a user who may not add it gets no error.
    """
    script = _read_script()
    start = script.index("CREATE OR REPLACE FUNCTION")  # after the tables
    relations = ",".join(re.findall(r"IF NOT EXISTS (\w+)", script[:start]))
    functions = ",".join(list_broker_functions())
    path = (
        "coalesce((SELECT relnamespace::regnamespace::text FROM pg_class "
        "WHERE oid = to_regclass('tidegate_broker_schema')), quote_ident(current_schema()))"
        if schema is None
        else "'" + quote_name(schema).replace("'", "''") + "'"
    )
    return f"""
DECLARE
    original_path text := current_setting('search_path');
    outdated regprocedure;
    created boolean := false;
BEGIN
PERFORM set_config('search_path', {path} || ', pg_temp', true);
FOR outdated IN
    SELECT oid FROM pg_proc WHERE proname = ANY ('{{{functions}}}')
    AND prorettype IN (to_regtype('tidegate_broker_channel'), to_regtype('tidegate_broker_event'))
    AND pg_has_role(proowner, 'USAGE')
LOOP EXECUTE 'DROP FUNCTION ' || outdated; END LOOP;
IF EXISTS (SELECT FROM unnest('{{{relations}}}'::text[]) n WHERE to_regclass(n) IS NULL) THEN
{script[:start].strip()}
INSERT INTO tidegate_broker_schema VALUES ({BROKER_VERSION}) ON CONFLICT DO NOTHING;
created := true;
END IF;
IF created
OR EXISTS (SELECT FROM unnest('{{{functions}}}'::text[]) n
    WHERE to_regproc(n) IS NULL AND n <> 'tidegate_broker_store')
OR to_regproc('tidegate_broker_store') IS NULL AND has_schema_privilege(current_schema(), 'CREATE')
AND (SELECT bool_and(pg_has_role(proowner, 'USAGE')) FROM pg_proc
    WHERE proname = ANY ('{{{functions}}}') AND pg_function_is_visible(oid)) THEN
{script[start:].strip()}
END IF;
PERFORM set_config('search_path', original_path, true);
END"""  # noqa: S608 - the only input is quoted


def list_broker_tables() -> list[str]:
    """Return the names of the broker's tables."""
    return re.findall(r"TABLE IF NOT EXISTS (\w+)", _read_script())


def list_broker_functions() -> list[str]:
    """Return the names of the broker's functions."""
    return re.findall(r"REPLACE FUNCTION (\w+)", _read_script())


def _read_script() -> str:
    script = files("tidegate.backends.postgres").joinpath("broker.sql").read_text("utf-8")
    return re.sub(r"\{(\w+)\}", lambda found: _MACROS[found[1]], re.sub(r" *--.*", "", script))
