"""This process's service, and the event loop that it runs in."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Final

from django.core.signals import request_started, setting_changed

from tidegate.django.service import ProjectService
from tidegate.live.polling import note_request_start
from tidegate.live.runtime import Runtime

if TYPE_CHECKING:
    import asyncio


_lock: Final = threading.Lock()
_current: Final[list[Runtime[ProjectService]]] = []


def get_runtime(loop: asyncio.AbstractEventLoop | None) -> Runtime[ProjectService]:
    """Return the process's runtime. The first call creates it for `loop`, or in a thread."""
    with _lock:
        if not _current or not _current[0].usable:
            _current[:] = [Runtime(ProjectService(), loop)]
            if loop is None:
                request_started.connect(note_request_start)
                setting_changed.connect(_stop_after_live_server)
        return _current[0]


def _stop_after_live_server(setting: str, *, enter: bool, **_: object) -> None:
    # LiveServerTestCase restores this setting. Open connections would block DROP DATABASE.
    if setting == "ALLOWED_HOSTS" and not enter:
        setting_changed.disconnect(_stop_after_live_server)
        _current[0].stop()
