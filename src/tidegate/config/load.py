"""Load the configuration. Precedence: flags, environment, file, defaults."""

from __future__ import annotations

import os
import re
from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct

from tidegate.config.events import EventsConfig
from tidegate.config.namespace import Namespace
from tidegate.config.section import get_field_types
from tidegate.config.sections import AccessConfig, Config, GatewayConfig, ServerConfig
from tidegate.config.sources import (
    SECTIONS,
    Setting,
    clean_variable,
    from_environ,
    from_mapping,
    read_file,
)
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from tidegate.config.field_types import FieldType


_BROKER: Final = ("gateway", "broker")
_DATA: Final = ("gateway", "data")
_KEY: Final = ("access", "jwt_key")
_KEY_FILE: Final = ("access", "jwt_key_file")
_PATHS: Final = (_DATA, _KEY_FILE, ("server", "tls_cert"), ("server", "tls_key"))
_FROM_ENVIRON: Final = "env:"
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*", re.ASCII)


def load_config(
    path: Path | str | None = None,
    *,
    environ: Mapping[str, str] | None = None,
    overrides: Mapping[str, Any] | None = None,
) -> Config:
    """Load and validate the settings.

    Each is validated individually. Callers check combinations, such as a public bind address
    without authentication.

    Args:
        path: a ``tidegate.toml``, if any. Relative paths in it (``data``, ``jwt_key_file``,
            ``tls_cert``, ``tls_key``) are resolved against its directory.
        environ: holds ``TIDEGATE__SECTION__KEY`` variables; `os.environ` by default.
        overrides: highest-precedence settings, such as flags, nested as in the file. ``None``
            values are ignored.

    Raises:
        ConfigError: the file is unreadable, a section or key is unknown, or a value is invalid. The
            message gives the location and the valid values, and never a secret.
    """
    settings: dict[tuple[str, ...], Setting] = {}
    if path is not None:
        file = Path(path)
        _add(settings, from_mapping(read_file(file), str(file)))
        _resolve_paths(file.parent, settings)
    names = [path[1] for path in settings if path[0] == "namespaces" and len(path) == 2]
    # As a default argument, the whole environment would appear in help() and generated docs.
    environ = os.environ if environ is None else environ
    _add(settings, from_environ(environ, names))
    _add(settings, from_mapping(overrides or {}))
    _resolve_secrets(settings, environ)
    return Config(
        server=ServerConfig(**_section(settings, "server")),
        gateway=GatewayConfig(**_section(settings, "gateway")),
        access=AccessConfig(**_section(settings, "access")),
        events=_nested(settings, "events", EventsConfig),
        namespaces=tuple(_namespaces(settings)),
    )


def _add(settings: dict[tuple[str, ...], Setting], more: Iterable[Setting]) -> None:
    """Merge a source's settings over the earlier ones."""
    layer = {setting.path: setting for setting in more}
    # Each pair is one setting with two spellings, so either overrides the other.
    for spelling, other in ((_BROKER, _DATA), (_KEY, _KEY_FILE)):
        if spelling in layer and other in layer:
            raise ConfigError(f"{layer[other].where}: give {spelling[1]} or {other[1]}, not both")
        if spelling in layer or other in layer:
            settings.pop(spelling, None)
            settings.pop(other, None)
    settings.update(layer)


def _resolve_paths(folder: Path, settings: dict[tuple[str, ...], Setting]) -> None:
    key = settings.get(_KEY)
    if key is not None and os.path.isfile(folder / key.value):  # noqa: PTH113 - long names raise
        raise ConfigError(
            f"{key.where} is a file path. Use access.jwt_key_file to load a key from a file."
        )
    for path in _PATHS:
        given = settings.get(path)
        if given is not None:
            settings[path] = Setting(path, str(folder / given.value), given.where)


def _resolve_secrets(settings: dict[tuple[str, ...], Setting], environ: Mapping[str, str]) -> None:
    """Replace each ``env:NAME`` with the variable's value."""
    for path, given in list(settings.items()):
        kind = get_field_types(SECTIONS[path[0]])[path[1]] if path[0] in SECTIONS else None
        if kind is None or not kind.from_environ:
            continue
        several = isinstance(given.value, tuple)
        texts = given.value if several else (given.value,)
        found = [_resolved(text, given, kind, environ, several=several) for text in texts]
        settings[path] = Setting(path, tuple(found) if several else found[0], given.where)


def _resolved(
    text: str, given: Setting, kind: FieldType, environ: Mapping[str, str], *, several: bool
) -> str:
    if not text.startswith(_FROM_ENVIRON):
        return text
    name = text.removeprefix(_FROM_ENVIRON).rstrip("\r")
    where = given.where
    if _VARIABLE.fullmatch(name) is None:
        # Not quoted, in case it is a secret that starts with "env:".
        raise ConfigError(f"{where}: {_FROM_ENVIRON} must be followed by a variable name")
    found = clean_variable(given.path[-1], environ.get(name, ""))
    if not found:
        raise ConfigError(f"{where}: the environment variable {name} is not set")
    if kind.check([found] if several else found) is None:
        raise ConfigError(f"{where}: the environment variable {name} is not {kind.allowed}")
    return found


def _nested[NestedT: Struct](
    settings: Mapping[tuple[str, ...], Setting], name: str, kind: type[NestedT]
) -> NestedT:
    """Build a section and its subsections."""
    own = _section(settings, name)
    for field in kind.__struct_fields__:
        inner = SECTIONS.get(f"{name}.{field}")
        if inner is not None:
            own[field] = _nested(settings, f"{name}.{field}", inner)
    return kind(**own)


def _section(settings: Mapping[tuple[str, ...], Setting], name: str) -> dict[str, Any]:
    return {path[1]: setting.value for path, setting in settings.items() if path[0] == name}


def _namespaces(settings: Mapping[tuple[str, ...], Setting]) -> Iterable[Namespace]:
    options: defaultdict[str, dict[str, Any]] = defaultdict(dict)  # by namespace
    for path, setting in settings.items():
        if path[0] == "namespaces" and len(path) == 3:
            options[path[1]][path[2]] = setting.value
    for path, setting in settings.items():
        if path[0] == "namespaces" and len(path) == 2:
            try:
                yield Namespace(name=path[1], **options[path[1]])
            except ValueError as error:
                raise ConfigError(f"{setting.where}: {error}") from None
