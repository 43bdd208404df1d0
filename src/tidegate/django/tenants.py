"""Projects with a schema for each tenant: django-tenants' settings, and a system check."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from django import conf
from django.apps import apps
from django.core import checks
from django.db import DEFAULT_DB_ALIAS, Error, connections

from tidegate.capture.catalog import COLUMN_NAMES
from tidegate.capture.channels import DATABASE, SCHEMA
from tidegate.capture.django.graph import list_declarations
from tidegate.capture.tenants import explain_shared_channel

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


_COPIES: Final = f"""
SELECT 1 FROM pg_class c WHERE relname = %s AND relpersistence <> 't'
GROUP BY relkind, {COLUMN_NAMES.format("c")} HAVING count(*) > 1"""  # noqa: S608 - a constant


def has_shared_outbox(alias: str) -> bool:
    """Return whether django-tenants keeps Tidegate's tables in this database's public schema.

    Its router cannot tell, because it decides for the connection's current tenant.
    """
    return (
        hasattr(connections[alias], "set_tenant")
        and alias == getattr(conf.settings, "TENANT_DB_ALIAS", DEFAULT_DB_ALIAS)
        and _is_listed("tidegate", shared=True)
    )


def check_tenant_settings() -> Iterator[Any]:
    """Warn about templates that mix tenants, in the apps that the settings give each tenant."""
    for declaration in list_declarations():
        if _is_listed(declaration.concrete._meta.app_label, shared=False):
            for template in declaration.events.templates:
                if SCHEMA not in template.fields:
                    yield _build_warning(declaration, template)


def check_tenant_tables(aliases: Sequence[str]) -> Iterator[Any]:
    """Warn about the other apps' templates, if these databases repeat their table in schemas."""
    for declaration in list_declarations():
        meta = declaration.concrete._meta
        if _is_listed(meta.app_label, shared=False):
            continue
        for template in declaration.events.templates:
            if SCHEMA in template.fields or DATABASE in template.fields:  # an alias may be a schema
                continue
            if any(_has_copies(connections[alias], meta.db_table) for alias in aliases):
                yield _build_warning(declaration, template)


def _build_warning(declaration: Any, template: Any) -> Any:
    return checks.Warning(
        explain_shared_channel(declaration.concrete._meta.db_table, template, SCHEMA),
        "Pass the schema's name to {% live %} too. If each tenant has its own users, "
        'also set TIDEGATE["USER_ID"].',
        obj=declaration.model,
        id="tidegate.W006",
    )


def _is_listed(label: str, *, shared: bool) -> bool:
    """Return whether an app is in the public schema or, if not ``shared``, in the tenants'."""
    settings = conf.settings
    if getattr(settings, "HAS_MULTI_TYPE_TENANTS", False):
        public = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
        kinds = [kind for name, kind in settings.TENANT_TYPES.items() if (name == public) == shared]
        listed = [app for kind in kinds for app in kind["APPS"]]
    else:
        listed = getattr(settings, "SHARED_APPS" if shared else "TENANT_APPS", [])
    if (config := apps.app_configs.get(label)) is None:
        return False
    return config.name in listed or f"{config.__module__}.{type(config).__name__}" in listed


def _has_copies(connection: Any, table: str) -> bool:
    if connection.vendor != "postgresql":
        return False
    try:
        with connection.cursor() as cursor:
            cursor.execute(_COPIES, [table])
            return cursor.fetchone() is not None
    except Error:  # the command reports an unreachable database
        return False
