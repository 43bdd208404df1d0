"""What the fields of a Django model's channel templates can hold."""

from __future__ import annotations

import string
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from django.apps import apps
from django.conf import settings
from django.core import validators
from django.db import models

from tidegate.capture.collisions import Validated

if TYPE_CHECKING:
    from tidegate.capture.collisions import Domain


_TYPES: Final = {
    models.UUIDField: UUID,
    models.IntegerField: int,
    models.BooleanField: bool,
    models.FloatField: float,
    models.DecimalField: Decimal,
    models.DateTimeField: datetime,  # before its base class
    models.DateField: date,
    models.TimeField: time,
    models.DurationField: timedelta,
}
_SLUG: Final = Validated(string.ascii_letters + string.digits + "-_")
_IP_ADDRESS: Final = Validated(string.hexdigits + ".:")
# Email addresses and URLs are missing, because valid ones can contain every separator.
_VALIDATORS: Final = (
    (validators.validate_slug, _SLUG),
    (validators.validate_unicode_slug, _SLUG),
    (validators.validate_ipv4_address, Validated(string.digits + ".")),
    (validators.validate_ipv6_address, _IP_ADDRESS),
    (validators.validate_ipv46_address, _IP_ADDRESS),
)


def find_domain(field: Any) -> Domain:
    """Return the values that a field can put into a channel's name."""
    field = _find_target(field)
    if field.is_relation:  # its model is not defined yet, and most keys are integers
        return int
    is_generated = field.generated
    if is_generated:
        field = field.output_field
    for field_class, kind in _TYPES.items():
        if isinstance(field, field_class):
            return kind
    if field.choices and isinstance(field.choices, list):  # a callable may need the database
        values = (value for value, _ in field.flatchoices)
        return frozenset(str(value.value if isinstance(value, Enum) else value) for value in values)
    if is_generated:  # nothing validates its values
        return None
    for validator, domain in _VALIDATORS:
        if validator in field.validators:
            return domain
    return None


def is_unique_across_tenants(field: Any) -> bool:
    """Return whether a field is a UUID, or identifies a tenant or a user whom all tenants share.

    The key of another shared table, such as a country's, belongs to the rows of many tenants.
    """
    field = _find_target(field)
    if isinstance(field, models.UUIDField):
        return True
    meta = field.model._meta
    owners = {settings.AUTH_USER_MODEL.lower(), getattr(settings, "TENANT_MODEL", "").lower()}
    is_shared = is_listed(meta.app_label, shared=True) and not is_listed(meta.app_label)
    return bool(field.unique) and meta.label_lower in owners and is_shared


def is_listed(label: str, *, shared: bool = False) -> bool:
    """Return whether django-tenants has an app in the tenants' schemas, or in the shared one."""
    if getattr(settings, "HAS_MULTI_TYPE_TENANTS", False):
        public = getattr(settings, "PUBLIC_SCHEMA_NAME", "public")
        kinds = [kind for name, kind in settings.TENANT_TYPES.items() if (name == public) == shared]
        listed = [app for kind in kinds for app in kind["APPS"]]
    else:
        listed = getattr(settings, "SHARED_APPS" if shared else "TENANT_APPS", [])
    if (config := apps.app_configs.get(label)) is None:
        return False
    return config.name in listed or f"{config.__module__}.{type(config).__name__}" in listed


def _find_target(field: Any) -> Any:
    """Return the field whose values a foreign key holds, or any other field itself."""
    while field.is_relation and not isinstance(field.remote_field.model, str):
        field = field.target_field
    return field
