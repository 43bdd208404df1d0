"""A page in Django's admin site for the dead letters of an event bus."""

# This module is not called admin.py, because Django would then import it in every project.

from __future__ import annotations

from contextlib import asynccontextmanager
from importlib.resources import files
from typing import TYPE_CHECKING, Any, Final

import msgspec
from asgiref.sync import async_to_sync
from django.contrib import admin, messages
from django.core.exceptions import ImproperlyConfigured, PermissionDenied
from django.db import connections, transaction
from django.http import Http404, HttpResponse, HttpResponseBadRequest, HttpResponseRedirect
from django.template import Engine, RequestContext

from tidegate.errors import TidegateError
from tidegate.events.dlq import describe_error
from tidegate.events.standalone import build_admin_bus
from tidegate.events.transports.hooks import find_dead_letters

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from django.contrib.admin import AdminSite
    from django.http import HttpRequest

    from tidegate.events import EventBus
    from tidegate.events.dlq_admin import DeadLetterQueue

__all__ = ["dead_letters_view"]

_PAGE_SIZE: Final = 50


def dead_letters_view(
    bus: EventBus, *, permission: str | None = None, site: AdminSite = admin.site
) -> Callable[[HttpRequest], HttpResponse]:
    """Return a view for ``urls.py`` that lists, shows, requeues and discards dead letters.

    Changes need a POST with a CSRF token, and are recorded in the admin's ``LogEntry``.

    The page does not list events that still wait for a retry, and the admin's index does not link
    to it.

    Args:
        bus: a bus from `EventBus.from_config`. It need not be running.
        permission: a permission such as ``"shop.change_order"``, which lets staff use the page and
            read all its payloads. Superusers always may.
        site: the admin site whose login and look the page has.
    """

    def view(request: HttpRequest) -> HttpResponse:
        user = request.user
        if not (user.is_superuser or (permission and user.has_perm(permission))):
            raise PermissionDenied
        request.current_app = site.name  # for the links of the site's templates
        if request.method == "POST":
            return _change(request, bus)
        return _show(request, bus, site)

    guarded = site.admin_view(view)  # requires active staff and a CSRF token, and forbids caching
    for alias in connections:
        # The queue has its own connection. On SQLite, a request's transaction would lock it out.
        transaction.non_atomic_requests(alias)(guarded)
    return guarded  # type: ignore[no-any-return]


def _show(request: HttpRequest, bus: EventBus, site: AdminSite) -> HttpResponse:
    context = {**site.each_context(request), "title": "Dead letters"}
    status = 200
    try:
        if letter_id := request.GET.get("show"):
            context["shown"] = async_to_sync(_format_letter)(bus, letter_id)
        else:
            context |= async_to_sync(_read_page)(bus, request.GET.get("after"))
    except TidegateError as error:
        context["problem"] = describe_error(error)
        status = 503
    # The project may not have this app in INSTALLED_APPS, where a loader would find its templates.
    source = files("tidegate.django").joinpath("dead_letters.html").read_text("utf-8")
    template = Engine.get_default().from_string(source)
    return HttpResponse(template.render(RequestContext(request, context)), status=status)


async def _format_letter(bus: EventBus, letter_id: str) -> str:
    async with _open_queue(bus) as queue:
        letter = await queue.show(letter_id)
    if letter is None:
        raise Http404("This dead letter has been requeued or discarded.")
    return msgspec.json.format(msgspec.json.encode(letter)).decode()


async def _read_page(bus: EventBus, after: str | None) -> dict[str, Any]:
    async with _open_queue(bus) as queue:
        letters = await queue.list(after=after, limit=_PAGE_SIZE + 1)
    page = letters[:_PAGE_SIZE]
    has_more = len(letters) > _PAGE_SIZE
    return {"letters": page, "after": after, "next": page[-1].id if has_more else None}


def _change(request: HttpRequest, bus: EventBus) -> HttpResponse:
    from django.contrib.admin.models import CHANGE, DELETION, LogEntry  # noqa: PLC0415 - a model

    discards = "discard" in request.POST
    if discards == ("requeue" in request.POST):
        return HttpResponseBadRequest("Send either requeue or discard.")
    back = HttpResponseRedirect(request.get_full_path())
    ids = request.POST.getlist("id")
    if not ids:
        messages.warning(request, "Select the dead letters first.")
        return back
    if discards and not request.POST.get("sure"):
        messages.warning(request, "To discard, confirm that it cannot be undone.")
        return back

    changed: list[str] = []

    async def change_each() -> None:
        # One at a time, so that the log is right even if an outage interrupts this.
        async with _open_queue(bus) as queue:
            change = queue.purge if discards else queue.requeue
            for letter_id in ids:
                if await change([letter_id]):
                    changed.append(letter_id)  # noqa: PERF401

    try:
        async_to_sync(change_each)()
    except TidegateError as error:
        messages.error(request, describe_error(error))
    verb = "Discarded" if discards else "Requeued"
    summary = f"{verb} {len(changed)} of {len(ids)} dead letters."
    if changed:
        LogEntry.objects.create(
            user_id=request.user.pk,
            action_flag=DELETION if discards else CHANGE,
            object_repr=summary,
            change_message=" ".join(changed),
        )
    messages.info(request, summary)
    return back


@asynccontextmanager
async def _open_queue(bus: EventBus) -> AsyncIterator[DeadLetterQueue]:
    """Connect with a second bus. Starting ``bus`` would run its handlers in the web process."""
    storage = build_admin_bus(bus._config)
    if not storage.dlq.enabled or _list_stores(bus) - _list_stores(storage):
        raise ImproperlyConfigured(
            "dead_letters_view needs a bus whose configuration enables its outbox, redis_stream or "
            "jetstream transport. It cannot read a transport that was passed in transports=."
        )
    async with storage:
        yield storage.dlq


def _list_stores(bus: EventBus) -> set[str]:
    """Return the names of the transports that store dead letters."""
    return {name for name, transport in bus.transports.items() if find_dead_letters(transport)}
