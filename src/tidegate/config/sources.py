"""Read and validate settings from a file, the environment or overrides."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any, Final

from tidegate.config.events import EventsConfig
from tidegate.config.secrets import strip_file_artifacts
from tidegate.config.section import get_field_types, sections_in
from tidegate.config.sections import AccessConfig, GatewayConfig, NamespaceOptions, ServerConfig
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from msgspec import Struct

    from tidegate.config.field_types import FieldType


PREFIX: Final = "TIDEGATE__"
"""The prefix of configuration variables."""

MAX_FILE_BYTES: Final = 1024 * 1024
"""The size limit of configuration and key files."""

_NAMESPACES: Final = "namespaces"
SECTIONS: Final[dict[str, type[Struct]]] = {
    "server": ServerConfig,
    "gateway": GatewayConfig,
    "access": AccessConfig,
    **sections_in("events", EventsConfig),
}
"""All sections except namespaces, by dotted name."""

_SECTION_NAMES: Final = [*(name for name in SECTIONS if "." not in name), _NAMESPACES]
_SHOWN: Final = 80


@dataclass(frozen=True, slots=True)
class Setting:
    """An explicitly configured setting.

    Attributes:
        path: ``(section, key)`` or ``("namespaces", name, key)``. Without a key, the latter
            declares a namespace.
        value: the validated, normalized value.
        where: its location, used as the prefix of error messages.
    """

    path: tuple[str, ...]
    value: Any
    where: str


def read_text(path: Path) -> str:
    """Read a configuration or key file as UTF-8, with an optional byte order mark.

    Raises:
        ConfigError: the file is missing or unreadable. The message never quotes its content.
    """
    try:
        with path.open("rb") as file:
            raw = file.read(MAX_FILE_BYTES + 1)
    except FileNotFoundError:
        raise ConfigError(f"{path}: there is no such file") from None
    except (OSError, ValueError) as error:
        problem = getattr(error, "strerror", None) or "invalid path"
        raise ConfigError(f"{path}: the file cannot be read: {problem}") from None
    if len(raw) > MAX_FILE_BYTES:
        raise ConfigError(f"{path}: the file is larger than {MAX_FILE_BYTES} bytes")
    try:
        text = raw.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{path}: line {line} is not UTF-8. Save the file as UTF-8.") from None
    if "\0" in text:
        raise ConfigError(f"{path}: the file is binary or UTF-16, not UTF-8. Save it as UTF-8.")
    return text


def clean_variable(key: str, text: str) -> str:
    """Remove from an environment variable what a Windows ``.env`` or secret file added."""
    # An issuer may sign with the line break included, so the verifier tries both forms.
    return text.removeprefix("\ufeff") if key == "jwt_key" else strip_file_artifacts(text)


def read_file(path: Path) -> dict[str, Any]:
    """Read a TOML file.

    Raises:
        ConfigError: as `read_text`, or the file is not valid TOML.
    """
    text = read_text(path)
    # Not chained: the TOML error holds the whole text, including secrets.
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: invalid TOML: {error}") from None
    except ValueError, RecursionError:
        raise ConfigError(f"{path}: invalid TOML: an entry is too large or too deep") from None


def from_mapping(values: Mapping[str, Any], source: str = "") -> Iterator[Setting]:
    """Validate settings nested as in the file, skipping ``None``. ``source`` prefixes errors.

    Raises:
        ConfigError: a section or key is unknown, or a value is invalid.
    """
    start = f"{source}: " if source else ""
    for section, table in values.items():
        if section not in _SECTION_NAMES:
            raise ConfigError(start + _unknown("section", section, _SECTION_NAMES))
        if table is None:
            continue
        where = f"{start}{section}"
        if section != _NAMESPACES:
            yield from _parse_section(section, _checked_table(table, where), where)
            continue
        for name, options in _checked_table(table, where).items():
            inner = f"{where}.{_escaped(name)}"
            yield Setting((section, name), None, inner)
            if options is not None:
                kinds = get_field_types(NamespaceOptions)
                yield from _parse_table(
                    (section, name), _checked_table(options, inner), kinds, inner
                )


def from_environ(environ: Mapping[str, str], namespaces: Iterable[str] = ()) -> Iterator[Setting]:
    """Validate the environment variables that start with `PREFIX`.

    Sections, keys and the known ``namespaces`` match case-insensitively. New namespace names are
    lowercased.

    Raises:
        ConfigError: a setting is unknown or its value is invalid.
    """
    known: dict[str, list[str]] = {}
    seen: dict[tuple[str, ...], str] = {}
    for name in namespaces:
        known.setdefault(name.lower(), []).append(name)
    for variable in sorted(environ):
        if not variable.startswith(PREFIX):
            continue
        where = _escaped(variable)
        section, _, rest = variable[len(PREFIX) :].lower().partition("__")
        # Split only at the ends, because a namespace name may contain two underscores.
        name, _, key = rest.rpartition("__")
        inner = f"{section}.{name.replace('__', '.')}"
        if inner in SECTIONS:
            section = inner
            name = ""
        kinds = _kinds_in(section, name, key, where)
        if key not in kinds:
            raise ConfigError(f"{where}: {_unknown('key', key, kinds)}")
        path: tuple[str, ...] = (section, key)
        if section == _NAMESPACES:
            candidates = known.get(name, [name])
            if len(candidates) > 1:
                raise ConfigError(
                    f"{where}: the namespace may be {' or '.join(candidates)}; use the file"
                )
            path = (section, candidates[0], key)
            yield Setting(path[:2], None, where)
        if path in seen:
            raise ConfigError(f"{where}: {seen[path]} is the same setting; remove one")
        seen[path] = where
        kind = kinds[key]
        text = clean_variable(key, environ[variable])
        yield Setting(path, _checked(kind.from_text(text), text, kind, where), where)


def _kinds_in(section: str, name: str, key: str, where: str) -> Mapping[str, FieldType]:
    if section in SECTIONS and key and not name:
        return get_field_types(SECTIONS[section])
    if section == _NAMESPACES and key and name:
        return get_field_types(NamespaceOptions)
    if section in _SECTION_NAMES or not section:
        raise ConfigError(
            f"{where}: a setting is written {PREFIX}SECTION__KEY or {PREFIX}NAMESPACES__NAME__KEY"
        )
    raise ConfigError(f"{where}: {_unknown('section', section, _SECTION_NAMES)}")


def _parse_section(name: str, table: Mapping[str, Any], where: str) -> Iterator[Setting]:
    """Yield the settings of a section and its subsections."""
    kinds = get_field_types(SECTIONS[name])
    inner = [field for field in SECTIONS[name].__struct_fields__ if field not in kinds]
    for key in inner:
        if table.get(key) is not None:
            within = f"{where}.{key}"
            yield from _parse_section(f"{name}.{key}", _checked_table(table[key], within), within)
    own = {key: value for key, value in table.items() if key not in inner}
    yield from _parse_table((name,), own, kinds, where, inner)


def _parse_table(
    path: tuple[str, ...],
    table: Mapping[str, Any],
    kinds: Mapping[str, FieldType],
    where: str,
    inner: Iterable[str] = (),
) -> Iterator[Setting]:
    for key, value in table.items():
        if key not in kinds:
            raise ConfigError(f"{where}: {_unknown('key', key, [*kinds, *inner])}")
        if value is not None:
            name = f"{where}.{key}"
            secret = kinds[key].from_environ and isinstance(value, str)
            given = clean_variable(key, value) if secret else value
            yield Setting((*path, key), _checked(given, value, kinds[key], name), name)


def _checked_table(value: Any, where: str) -> Mapping[str, Any]:
    if not isinstance(value, Mapping):
        raise ConfigError(f"{where} must be a table")
    return value


def _checked(value: Any, given: Any, kind: FieldType, where: str) -> Any:
    checked = kind.check(value)
    if checked is None and value == "":
        raise ConfigError(f"{where} is empty; remove it, or set it to {kind.allowed}")
    if checked is None:
        tail = "" if kind.secret else f", not {_describe(given)}"
        raise ConfigError(f"{where} must be {kind.allowed}{tail}")
    return checked


def _unknown(noun: str, given: object, names: Iterable[str]) -> str:
    """Describe an unknown name, suggesting a close match or listing the valid names."""
    text = str(given)
    near = get_close_matches(text[:_SHOWN].lower(), names, n=1)
    tail = f"did you mean {near[0]}?" if near else f"the {noun}s are {', '.join(names)}"
    return f"there is no {noun} {_escaped(text)}; {tail}"


def _escaped(name: str) -> str:
    """Truncate and escape a name for an error message."""
    return ascii(name if len(name) <= _SHOWN else name[:_SHOWN] + "...")[1:-1]


def _describe(value: object) -> str:
    """Format a value for an error message."""
    if isinstance(value, str):
        return f'"{_escaped(value)}"'
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, int) and value.bit_length() > 128:
        return "a number of that size"  # str() rejects very large integers
    if isinstance(value, int | float):
        return str(value)
    if isinstance(value, Mapping):
        return "a table"
    return "the given list" if isinstance(value, list | tuple) else f"a {type(value).__name__}"
