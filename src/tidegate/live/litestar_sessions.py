"""Keeps Litestar from storing the unchanged session of a refresh, and any session of a stream.

Its middleware stores the session after every request, and has no way to skip that.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from litestar.connection import ASGIConnection
from litestar.middleware.session.base import BaseBackendConfig

from tidegate.gateway.side_effects import find_origin
from tidegate.live.requests import TrackedRequest

if TYPE_CHECKING:
    from collections.abc import Callable

    from litestar import Litestar

_EMPTY_SESSION: Final = b"{}"


class SessionGuard:
    """Protects the sessions of all routes that an application has now."""

    def __init__(self, app: Litestar) -> None:
        self._configs = _find_configs(app)
        for config in self._configs:
            if _is_server_side(config) and "get_store_from_app" not in vars(config):
                config.get_store_from_app = partial(_choose_store, config.get_store_from_app)

    async def filter_cookies(
        self, scope: Any, tracked: TrackedRequest, cookies: list[str]
    ) -> list[str]:
        """See `RequestHook`."""
        connection: ASGIConnection[Any, Any, Any, Any] = ASGIConnection(scope)
        for config in self._configs:
            own = [cookie for cookie in cookies if _belongs_to(config, cookie)]
            if own and (
                tracked.discards_session or await _is_unchanged(config, connection, tracked)
            ):
                cookies = [cookie for cookie in cookies if cookie not in own]
        return cookies


class _GuardedStore:
    """A server-side store, as a refresh or a stream sees it."""

    def __init__(self, store: Any, tracked: TrackedRequest) -> None:
        self._store, self._tracked = store, tracked

    async def get(self, key: str, renew_for: object = None) -> Any:  # noqa: ARG002
        self._tracked.loaded_session = data = await self._store.get(key)
        return data

    async def set(self, key: str, value: bytes, expires_in: Any = None) -> None:
        has_changed = value != (self._tracked.loaded_session or _EMPTY_SESSION)
        if has_changed and not self._tracked.discards_session:
            self._tracked.stored_session = True
            await self._store.set(key, value, expires_in=expires_in)

    async def delete(self, key: str) -> None:
        self._tracked.stored_session = True
        await self._store.delete(key)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)


def _choose_store(get_store: Callable[[Litestar], Any], app: Litestar) -> Any:
    tracked = find_origin()
    if isinstance(tracked, TrackedRequest) and (tracked.is_refresh or tracked.discards_session):
        return _GuardedStore(get_store(app), tracked)
    return get_store(app)


def _find_configs(app: Litestar) -> list[Any]:
    """Return the settings of each session middleware, including that of ``SessionAuth``."""
    configs: dict[int, Any] = {}
    for route in app.routes:
        for handler in getattr(route, "route_handlers", ()):
            for middleware in handler.resolve_middleware():
                options = getattr(middleware, "kwargs", {})
                config = getattr(options.get("backend"), "config", None) or getattr(
                    options.get("config"), "session_backend_config", None
                )
                if isinstance(config, BaseBackendConfig):
                    configs[id(config)] = config
    return list(configs.values())


def _is_server_side(config: Any) -> bool:
    return hasattr(config, "get_store_from_app")


def _belongs_to(config: Any, cookie: str) -> bool:
    """A large client-side session is split into the cookies ``KEY-0``, ``KEY-1`` and so on."""
    name = cookie.partition("=")[0]
    return bool(name == config.key or name.removeprefix(f"{config.key}-").isdigit())


async def _is_unchanged(
    config: Any, connection: ASGIConnection[Any, Any, Any, Any], tracked: TrackedRequest
) -> bool:
    if _is_server_side(config):
        return not tracked.stored_session
    # The cookie is encrypted with a new nonce each time.
    backend = config.middleware.kwargs["backend"]
    return bool(await backend.load_from_connection(connection) == connection.scope.get("session"))
