"""Describes a project's models to `capture.unwatched`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from django import conf
from django.apps import apps
from django.db.models import ForeignKey

from tidegate.capture.django.graph import get_graph, list_declarations
from tidegate.capture.reads import strip_schema
from tidegate.capture.unwatched import Model, Parent, parse_tables

_ACCESS_APPS: Final = ("sessions", "contenttypes", "guardian")
_ACCESS_MODELS: Final = ("auth.Permission", "auth.Group")


@dataclass(frozen=True)
class DjangoModels:
    """The installed models."""

    def map_tables(self) -> dict[str, Model]:
        """Return the model to watch for each table."""
        described = {cls: _describe(cls) for cls in _list_models() if not cls._meta.auto_created}
        for cls, model in described.items():
            for key in cls._meta.concrete_fields:
                if isinstance(key, ForeignKey) and (
                    parent := described.get(key.related_model._meta.concrete_model)
                ):
                    model.parents[key.name] = Parent(parent, key.null)
        for declaration in list_declarations():
            if declaration.concrete in described:
                described[declaration.concrete].templates += declaration.events.templates
        return {
            strip_schema(cls._meta.db_table): described[owner]
            for cls in _list_models()
            if (owner := cls._meta.auto_created or cls) in described
        }

    def list_covered(self) -> set[str]:
        """Return the tables that are watched or exempt."""
        watched = {strip_schema(n) for n, table in get_graph().tables.items() if table.is_watched}
        return watched | self.list_exempt()

    def list_exempt(self) -> set[str]:
        """Return the tables that control access, or that the user has listed or ignores."""
        covered = parse_tables(getattr(conf.settings, "TIDEGATE", {}).get("UNWATCHED", ()))
        tables = [
            model._meta.db_table
            for model in _list_models()
            if _controls_access(model)
            or (model._meta.auto_created or model)._meta.label_lower in covered
        ]
        tables += [
            relation.remote_field.through._meta.db_table
            for declaration in list_declarations()
            for relation in declaration.concrete._meta.many_to_many
            if relation.name in declaration.ignore
        ]
        return covered | set(map(strip_schema, tables))

    def format_watch(self, model: Model, template: str) -> str:
        """Return the decorator, and the model that needs it."""
        return f'@broadcasts("{template}") on {model.label}'

    def format_follow(self, prefix: str, fields: list[str]) -> str:
        """Return the block to add. More arguments to an existing tag would name another channel."""
        arguments = " ".join([f'"{prefix}"', *(name.lstrip("@").upper() for name in fields)])
        return f"wrap the page's block in {{% live {arguments} %}}...{{% endlive %}}"


def _list_models() -> list[Any]:
    return [model for model in apps.get_models(include_auto_created=True) if not model._meta.proxy]


def _describe(model: Any) -> Model:
    meta = model._meta
    # A suggestion takes the first name of a column. Templates may also have the others.
    fields = {field.attname: field for field in meta.concrete_fields}
    fields |= {field.name: field for field in meta.concrete_fields} | {"pk": meta.pk}
    columns = {name: _follow_keys(field) for name, field in fields.items()}
    nullable = {name for name, field in fields.items() if field.null}
    return Model(meta.label, columns, columns["pk"], nullable)


def _follow_keys(field: Any) -> object:
    while isinstance(field, ForeignKey):
        field = field.target_field
    return field


def _controls_access(model: Any) -> bool:
    meta = model._meta
    if meta.auto_created:  # such as the groups of a user
        return any(
            _controls_access(field.related_model) for field in meta.fields if field.is_relation
        )
    return meta.app_label in _ACCESS_APPS or meta.label in _ACCESS_MODELS
