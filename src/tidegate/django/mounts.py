"""Finds `tidegate.django.urls` in a project's URLs, under any namespaces and path parameters."""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

from django.urls import NoReverseMatch, URLResolver, get_resolver, get_urlconf, reverse

if TYPE_CHECKING:
    from collections.abc import Iterator


class Mount(NamedTuple):
    """One inclusion of the URLs, with the namespaces and the path parameters that lead to it."""

    namespaces: tuple[str, ...]
    parameters: tuple[str, ...]


def list_mounts(request: Any = None) -> list[Mount]:
    """Return the inclusions in a request's URLconf, or in the current one."""
    return _list_mounts(get_resolver(getattr(request, "urlconf", None) or get_urlconf()))


def find_script_url(request: Any) -> str | None:
    """Return the path of the pages' script, preferably in the request's own namespace."""
    match = getattr(request, "resolver_match", None)
    own, given = (tuple(match.namespaces), match.kwargs) if match else ((), {})

    def rank(mount: Mount) -> tuple[bool, int]:
        outer = mount.namespaces[:-1]
        return own[: len(outer)] != outer, -len(outer)

    for namespaces, parameters in sorted(list_mounts(request), key=rank):
        with suppress(NoReverseMatch):
            kwargs = {name: given[name] for name in parameters if name in given}
            name = ":".join([*namespaces, "script"])
            return str(reverse(name, getattr(request, "urlconf", None), kwargs=kwargs))
    return None


@lru_cache(maxsize=32)
def _list_mounts(root: Any) -> list[Mount]:
    return list(_search(root, Mount((), ())))


def _search(resolver: Any, outer: Mount) -> Iterator[Mount]:
    for included in resolver.url_patterns:
        if not isinstance(included, URLResolver):
            continue
        namespaces = outer.namespaces
        if included.namespace:
            namespaces = (*namespaces, included.namespace)
        mount = Mount(namespaces, (*outer.parameters, *included.pattern.regex.groupindex))
        if included.app_name == "tidegate":
            yield mount
        else:
            yield from _search(included, mount)
