"""This process's service, and the event loop that it runs in."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from django.apps import apps
from django.core.signals import setting_changed
from django.db import connections

from tidegate.django.databases import IN_MEMORY, is_test_database, list_aliases, read_name
from tidegate.django.service import ProjectService
from tidegate.django.sync_views import DjangoViews
from tidegate.live.operations import (
    check_broker_is_shared,
    start_for_backlog,
    submit_in_test,
    submit_to_runtime,
)
from tidegate.live.runtime import Runtime

if TYPE_CHECKING:
    import asyncio
    from concurrent.futures import Future

    from tidegate.gateway.hosting.hosted import Operation


@dataclass
class _Process:
    service: ProjectService | None = None
    runtime: Runtime[ProjectService] | None = None  # of that service, once it is needed


_lock: Final = threading.RLock()
_process: Final = _Process()


def get_service() -> ProjectService:
    """Return the process's service, without starting anything."""
    with _lock:
        if _process.service is None or (_process.runtime and not _process.runtime.usable):
            _process.service = ProjectService()
            _process.runtime = None
            gateway: Any = _process.service.gateway  # its own layer cannot name `Runs`
            gateway.start_elsewhere = _submit
            gateway.runs = _process.service.runs
            gateway.views = DjangoViews(_is_test, get_runtime)
        return _process.service


def get_runtime(
    loop: asyncio.AbstractEventLoop | None, *, for_clients: bool = True
) -> Runtime[ProjectService]:
    """Return the process's runtime. The first call creates it for `loop`, or in a thread."""
    with _lock:
        if _process.runtime is None and _is_test():
            _process.service = None  # it may predate the test database
        service = get_service()
        if _process.runtime is None or (loop and service.interim_runtime is _process.runtime):
            _process.runtime = Runtime(service, loop)
            if loop is None:
                service.interim_runtime = _process.runtime
                setting_changed.connect(_stop_after_live_server)
        if loop is None and for_clients:
            service.interim_runtime = None
        return _process.runtime


def start_relay() -> bool:
    """Start the relay for overdue rows; see `start_for_backlog`."""
    return start_for_backlog(get_service(), lambda: get_runtime(None, for_clients=False))


def _submit(operation: Operation[Any]) -> Future[Any]:
    if _is_test() and not get_service().gateway.is_running:
        return submit_in_test(ProjectService(broker="memory:").gateway, operation)
    if not apps.get_app_config("tidegate").serves_requests:
        check_broker_is_shared(get_service().gateway)
    return submit_to_runtime(lambda: get_runtime(None, for_clients=False), operation)


def _is_test() -> bool:
    connection = connections[list_aliases()[0]]
    return is_test_database(connection) or read_name(connection) == IN_MEMORY


def _stop_after_live_server(setting: str, *, enter: bool, **_: object) -> None:
    # LiveServerTestCase restores this setting. Open connections would block DROP DATABASE.
    if setting == "ALLOWED_HOSTS" and not enter and _process.runtime is not None:
        setting_changed.disconnect(_stop_after_live_server)
        _process.runtime.stop()
