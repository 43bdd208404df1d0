"""The blocking methods of `Runs` and `Run`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tidegate.runs.blocking import call, respond

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.runs.blocking import SyncOnEnd
    from tidegate.runs.claims import User
    from tidegate.runs.producer import Merge
    from tidegate.runs.sources import Source
    from tidegate.runs.streams import RunProtocol


class SyncRuns[RunT]:
    """The methods of `Runs` as blocking calls. Each raises `BrokerUnavailable` after 10 s."""

    def __init__(self, runs: Any) -> None:
        self._runs = runs

    def start(
        self,
        key: str,
        source: Source,
        *,
        user: User,
        replace: bool = True,
        metadata: Any = None,
        on_end: SyncOnEnd | None = None,
        merge: Merge | None = None,
        request_ids: Iterable[str] = (),
    ) -> RunT:
        """See `Runs.start`. A plain `on_end` runs in a thread of its own."""
        run: RunT = call(
            type(self._runs).start,
            self._runs,
            key,
            source,
            user=user,
            replace=replace,
            metadata=metadata,
            on_end=on_end,
            merge=merge,
            request_ids=request_ids,
        )
        return run

    def get(self, key: str, *, user: User) -> RunT | None:
        """See `Runs.get`."""
        run: RunT | None = call(type(self._runs).get, self._runs, key, user=user)
        return run

    def stop(self, key: str, *, user: User, request_id: str | None = None) -> bool:
        """See `Runs.stop`."""
        return bool(call(type(self._runs).stop, self._runs, key, user=user, request_id=request_id))

    def discard(self, key: str, *, user: User) -> None:
        """See `Runs.discard`."""
        call(type(self._runs).discard, self._runs, key, user=user)


class SyncRun:
    """The methods of `Run` for a synchronous view."""

    def __init__(self, run: Any) -> None:
        self._run = run

    def stop(self) -> bool:
        """See `Run.stop`."""
        return bool(call(type(self._run).stop, self._run))

    def stream(
        self,
        request: Any,
        *,
        protocol: RunProtocol | None = None,
        media_type: str | None = None,
        **options: Any,
    ) -> Any:
        """Like `Run.stream`, with the request and the response of Flask or Django."""
        run = self._run
        return respond(
            type(run).stream, run, request, protocol=protocol, media_type=media_type, **options
        )
