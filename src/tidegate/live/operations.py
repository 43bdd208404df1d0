"""Starts the service for a gateway operation in a process that has not served a client yet."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Final, TypeVar

from tidegate.errors import ConfigError
from tidegate.live.polling import find_thread_problem

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

    from tidegate.gateway.hosted import HostedGateway, Operation
    from tidegate.live.runtime import Runtime
    from tidegate.live.service import LiveService


_T = TypeVar("_T")

_RELAY_SECONDS: Final = 1.0
"""On SQLite, the relay cannot start while the caller's own transaction holds the write lock."""


def check_broker_is_shared(gateway: HostedGateway) -> None:
    """Raise `ConfigError` if a process that serves no requests would take the server's place."""
    if not gateway.node.broker.capabilities.shared:
        raise ConfigError(
            "This process cannot reach the clients, because the broker belongs to one process. "
            "Make this call in a request, or configure a shared broker such as Redis."
        )


def submit_to_runtime(
    get_runtime: Callable[[], Runtime[Any]], operation: Operation[_T]
) -> Future[_T]:
    """Run an operation in the service's thread, which stays for the next one."""
    if problem := find_thread_problem():
        raise ConfigError(problem)
    runtime = get_runtime()
    return runtime.submit(_start_and_run(runtime.service, operation))


def submit_in_test(gateway: HostedGateway, operation: Operation[_T]) -> Future[_T]:
    """Run an operation without a relay, and leave no connection to a test's database."""

    async def run() -> _T:
        async with gateway:
            return await operation(gateway)

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, run())


async def _start_and_run(service: LiveService, operation: Operation[_T]) -> _T:
    while True:  # until the caller's timeout
        try:
            await asyncio.wait_for(service.start(), _RELAY_SECONDS)
        except TimeoutError:
            if not service.gateway.is_running:
                continue
        return await service.gateway.run_for_all(operation)
