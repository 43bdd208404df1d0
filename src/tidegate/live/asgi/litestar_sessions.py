"""Applies `tidegate.live.pages.session_changes` to Litestar's sessions.

Its middleware stores the session after every request, and has no way to skip that.
"""

from __future__ import annotations

import json
from functools import partial
from typing import TYPE_CHECKING, Any

from litestar.connection import ASGIConnection
from litestar.middleware.session.base import BaseBackendConfig

from tidegate.gateway.publish.side_effects import find_origin
from tidegate.live.pages.requests import TrackedRequest, find_tracked
from tidegate.live.pages.session_changes import RequestKind, should_store

if TYPE_CHECKING:
    from collections.abc import Callable

    from litestar import Litestar


class SessionGuard:
    """Protects the sessions of all routes that an application has now."""

    def __init__(self, app: Litestar) -> None:
        self._configs = _find_configs(app)
        for config in self._configs:
            if _is_server_side(config) and "get_store_from_app" not in vars(config):
                config.get_store_from_app = partial(_choose_store, config.get_store_from_app)

    async def filter_cookies(self, scope: Any, kind: RequestKind, cookies: list[str]) -> list[str]:
        """See `RequestHook`."""
        connection: ASGIConnection[Any, Any, Any, Any] = ASGIConnection(scope)
        for config in self._configs:
            own = [cookie for cookie in cookies if _belongs_to(config, cookie)]
            if own and not await _is_stored(config, connection, kind):
                cookies = [cookie for cookie in cookies if cookie not in own]
        return cookies


class _GuardedStore:
    """A server-side store, as a GET request sees it.

    The session is loaded before the request reaches its route, and so before it is known to be a
    stream.
    """

    def __init__(self, store: Any, tracked: TrackedRequest) -> None:
        self._store = store
        self._tracked = tracked

    async def get(self, key: str, renew_for: object = None) -> Any:
        if self._tracked.session_rule is not None:
            renew_for = None
        data = await self._store.get(key, renew_for=renew_for)
        if data is not None:
            self._tracked.loaded_sessions.setdefault(key, data)
        return data

    async def set(self, key: str, value: bytes, expires_in: Any = None) -> None:
        if await self._allows(key, value):
            self._tracked.stored_session = True
            await self._store.set(key, value, expires_in=expires_in)

    async def delete(self, key: str) -> None:
        if key in self._tracked.loaded_sessions:  # or the cookie may by now be a new login's
            self._tracked.stored_session = True
        await self._store.delete(key)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    async def _allows(self, key: str, value: bytes) -> bool:
        if (kind := self._tracked.session_rule) is None:
            return True
        loaded = self._tracked.loaded_sessions.get(key)
        if not should_store(kind, _decode_session(loaded), _decode_session(value)):
            return False
        # A logout in another tab may have deleted the session meanwhile.
        return loaded is None or bool(await self._store.exists(key))


def _decode_session(encoded: bytes | None) -> dict[str, Any]:
    """Data in the format of a custom backend counts as a single value."""
    if encoded is None:
        return {}
    try:
        data = json.loads(encoded)
    except ValueError:
        return {"session": encoded}
    return data if isinstance(data, dict) else {"session": encoded}


def _choose_store(get_store: Callable[[Litestar], Any], app: Litestar) -> Any:
    tracked = find_origin()
    if isinstance(tracked, TrackedRequest):
        return _GuardedStore(get_store(app), tracked)
    return get_store(app)


def _find_configs(app: Litestar) -> list[Any]:
    """Return the settings of each session middleware, including that of ``SessionAuth``."""
    configs: dict[int, Any] = {}
    for route in app.routes:
        for handler in getattr(route, "route_handlers", ()):
            for middleware in handler.resolve_middleware():
                config = _read_config(middleware)
                if isinstance(config, BaseBackendConfig):
                    configs[id(config)] = config
    return list(configs.values())


def _read_config(middleware: object) -> object:
    """``SessionMiddleware`` has a backend with the settings, and ``SessionAuth`` has a config."""
    options = getattr(middleware, "kwargs", {})
    backend_config = getattr(options.get("backend"), "config", None)
    return backend_config or getattr(options.get("config"), "session_backend_config", None)


def _is_server_side(config: Any) -> bool:
    return hasattr(config, "get_store_from_app")


def _belongs_to(config: Any, cookie: str) -> bool:
    """A large client-side session is split into the cookies ``KEY-0``, ``KEY-1`` and so on."""
    name = cookie.partition("=")[0]
    return bool(name == config.key or name.removeprefix(f"{config.key}-").isdigit())


async def _is_stored(
    config: Any, connection: ASGIConnection[Any, Any, Any, Any], kind: RequestKind
) -> bool:
    if _is_server_side(config):
        tracked = find_tracked(connection.scope)
        return kind is not RequestKind.SCRIPT and tracked is not None and tracked.stored_session
    # The cookie is encrypted with a new nonce each time, so compare its data.
    backend = config.middleware.kwargs["backend"]
    session = connection.scope.get("session")
    after = {}
    if isinstance(session, dict | frozendict):  # and not cleared
        after = backend.deserialize_data(backend.serialize_data(session, connection.scope))
    return should_store(kind, await backend.load_from_connection(connection), after)
