"""The tables of tidegate.toml, of the Django settings and of the arguments of `Live`."""

import ast
import inspect
import itertools
import json
import re
from typing import cast

import msgspec

from scripts.reference.markdown import format_table, unwrap
from tidegate import Live
from tidegate.config import AccessConfig, EventsConfig, GatewayConfig, ServerConfig
from tidegate.config.field_types import duration
from tidegate.config.section import get_field_types, sections_in
from tidegate.config.sections import NamespaceOptions
from tidegate.django.conf import Settings

SECTIONS: dict[str, type[msgspec.Struct]] = {
    "server": ServerConfig,
    "gateway": GatewayConfig,
    "access": AccessConfig,
    "namespaces.NAME": NamespaceOptions,
    **sections_in("events", EventsConfig),
}
# The page explains the syntax of a duration once.
DURATIONS = {duration().allowed: "a duration", duration(zero=True).allowed: "a duration or 0"}
SECONDS_BY_UNIT = {"d": 86400, "h": 3600, "m": 60, "s": 1}


def read_docstring(cls: type) -> str:
    return inspect.getdoc(cls) or ""


def read_field_docstrings(struct: type) -> dict[str, str]:
    """Return the string below each field. Python does not keep those, so this reads the source."""
    definition = cast("ast.ClassDef", ast.parse(inspect.getsource(struct)).body[0])
    docstrings = {}
    for statement, following in itertools.pairwise(definition.body):
        if isinstance(statement, ast.AnnAssign) and isinstance(following, ast.Expr):
            docstrings[ast.unparse(statement.target)] = unwrap(ast.literal_eval(following.value))
    return docstrings


def format_duration(seconds: float) -> str:
    for unit, size in SECONDS_BY_UNIT.items():
        if seconds >= size and seconds % size == 0:
            return f"{seconds / size:g}{unit}"
    return f"{seconds:g}s"


def describe_settings(name: str) -> str:
    """Describe one section of tidegate.toml."""
    section = SECTIONS[name]
    docstrings = read_field_docstrings(section)
    rows = []
    for key, field_type in get_field_types(section).items():
        default = getattr(section(), key)
        if default is None:
            shown = "unset"
        elif field_type.allowed in DURATIONS:
            shown = f'`"{format_duration(default)}"`'
        else:
            shown = f"`{json.dumps(default)}`"
        values = DURATIONS.get(field_type.allowed, field_type.allowed)
        rows.append((f"`{key}`", shown, values, docstrings[key]))
    return format_table(("Key", "Default", "Values", "Meaning"), rows)


def format_python_default(value: object) -> str:
    if isinstance(value, float):
        return f"`{value:g}`"
    return f"`{value!r}`"


def describe_django_settings() -> str:
    docstrings = read_field_docstrings(Settings)
    rows = []
    for field in msgspec.structs.fields(Settings):
        default = format_python_default(getattr(Settings(), field.name))
        rows.append((f"`{field.encode_name}`", default, docstrings[field.name]))
    return format_table(("Key", "Default", "Meaning"), rows)


def describe_live_arguments() -> str:
    """Describe the arguments of `Live` from the section `Args` of its docstring."""
    section = read_docstring(Live).partition("\nArgs:\n")[2].partition("\n\n")[0]
    descriptions = dict(re.findall(r"^    (\w+): (.*(?:\n        .*)*)", section, re.MULTILINE))
    rows = []
    for name, parameter in inspect.signature(Live).parameters.items():
        text = unwrap(descriptions[name])
        sentence = text[0].upper() + text[1:]
        if parameter.kind is parameter.VAR_KEYWORD:
            rows.append((f"`**{name}`", "", sentence))
        elif parameter.default is parameter.empty:
            rows.append((f"`{name}`", "required", sentence))
        else:
            rows.append((f"`{name}`", format_python_default(parameter.default), sentence))
    return format_table(("Argument", "Default", "Meaning"), rows)
