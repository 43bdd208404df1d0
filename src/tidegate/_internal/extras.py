"""Optional dependencies: lazy exports, and errors that name the extras to install."""

from __future__ import annotations

import re
import sys
from contextlib import contextmanager
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final

from tidegate.errors import ConfigError, MissingExtra

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

_SQL: Final = ("sqlalchemy", "greenlet")
_UVLOOP: Final = () if sys.platform == "win32" else ("uvloop",)
# The modules that show whether an extra is installed.
_MODULES: Final = {
    "cli": ("typer", "rich", "httpx"),
    "server": ("starlette", "uvicorn", "httptools", *_UVLOOP),
    "sql": _SQL,
    "sqlite": (*_SQL, "aiosqlite"),
    "postgres": (*_SQL, "asyncpg"),
    "mysql": (*_SQL, "asyncmy"),
    "redis": ("redis", "hiredis"),
    "nats": ("nats",),
}
_SCHEMES: Final = {
    "sqlite": "sqlite",
    "postgres": "postg[a-z]*|pgsql|psql|timescale[a-z]*",
    "mysql": "mysql[a-z2]*|mariadb",
    "redis": "rediss?|valkeys?|unix",
    "nats": "nats|tls",
}


def build_lazy_getattr(package: str, modules: Mapping[str, str]) -> Callable[[str], Any]:
    """Return a package's ``__getattr__``, which imports each name from its module on use."""

    def import_name(name: str) -> Any:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(modules[name]), name)

    return import_name


@contextmanager
def needs_extra(extra: str, package: str | None = None) -> Iterator[None]:
    """Raise `MissingExtra` if an import in the block fails.

    The error names ``package``, or else the module that is missing.
    """
    try:
        yield
    except ImportError as error:
        raise MissingExtra(package or error.name or extra, extra) from error


def require_modules(extra: str, *modules: str) -> None:
    """Raise `MissingExtra` unless the modules are installed. This does not import them."""
    if missing := [module for module in modules if not is_installed(module)]:
        # The Django app needs more than the part that it happens to import first.
        raise MissingExtra(missing[0], "live" if "tidegate.django" in sys.modules else extra)


def require_posix(feature: str) -> None:
    """Raise `ConfigError` on Windows."""
    if sys.platform == "win32":
        raise ConfigError(
            f"{feature} needs a POSIX system, and does not run on Windows. Use WSL or a container."
        )


def is_installed(module: str) -> bool:
    """Return whether a top-level module can be imported."""
    try:
        return sys.modules.get(module) is not None or find_spec(module) is not None
    except ImportError:  # from an import hook
        return False


def list_url_extras(*urls: str | None) -> list[str]:
    """Return the extras that database and broker URLs need. Other strings need none."""
    return [
        extra
        for extra, scheme in _SCHEMES.items()
        if any(re.match(rf"({scheme})(\+\w+)?://", url or "", re.IGNORECASE) for url in urls)
    ]


def add_extras(error: MissingExtra, *extras: str) -> MissingExtra:
    """Return an error whose command also installs those of the extras that are missing."""
    missing = [extra for extra in extras if not all(map(is_installed, _MODULES[extra]))]
    names = dict.fromkeys([*error.extra.split(","), *missing])
    if names.keys() & {"sqlite", "postgres", "mysql"}:  # these include it
        names.pop("sql", None)
    return MissingExtra(error.package, ",".join(names))
