"""Run in a project's shell. Tabs leave while they queue, and only those that stay may log in."""

import asyncio
import threading

from django.core import asgi
from django.test import override_settings

from tests.support.asgi_tabs import Tab
from tests.support.servers import eventually
from tidegate.django import asgi as own_asgi
from tidegate.django import views

TURNS = 4


class CountsWaits(threading.BoundedSemaphore):
    def __init__(self):
        super().__init__(TURNS)
        self.waits = []

    def acquire(self, blocking=True, timeout=None):
        if timeout:
            self.waits.append(timeout)
        return super().acquire(blocking, timeout)


def sync_only(get_response):
    return lambda request: get_response(request)  # noqa: PLW0108 - hides that it may be async


async def check(app, waiting_in_django):
    logins, database = [], threading.Event()

    def identify_user(request):
        logins.append(request)
        database.wait(60)

    views.identify_user = identify_user
    views._logins = turns = CountsWaits()
    first = [Tab(app, "/live/") for _ in range(TURNS)]
    await eventually(lambda: len(logins) == TURNS)
    gone = [Tab(app, "/live/") for _ in range(12)]
    await eventually(lambda: len(turns.waits) >= waiting_in_django)
    await eventually(lambda: all(tab.calls == 2 for tab in gone))
    for tab in gone:
        tab.leave()
    await eventually(lambda: all(tab.messages.empty() for tab in gone))
    for _ in range(100):  # the cancellations need no thread, only iterations of the loop
        await asyncio.sleep(0)
    staying = Tab(app, "/live/")
    database.set()
    await asyncio.gather(*(tab.task for tab in [*first, *gone, staying]))
    assert (len(logins), staying.status) == (TURNS + 1, 403), (len(logins), staying.status)
    # A refusal has status 200, and must not make the route look like the application's own.
    return sum(b"rate_limited" in tab.body and tab.status == 200 for tab in gone)


async def main():
    own_asgi._TURN_SECONDS = 600  # on a busy machine, more requests would enter Django
    for middleware in [], [f"{__name__}.sync_only"]:
        with override_settings(MIDDLEWARE=middleware, ALLOWED_HOSTS=["*"]):
            await check(asgi.get_asgi_application(), 12)
            app = own_asgi.get_asgi_application()
            for _ in range(2):
                assert await check(app, 4) == 8
