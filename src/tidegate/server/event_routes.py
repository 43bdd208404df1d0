"""Admin routes for health, dead letters and the outbox."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
from starlette.requests import ClientDisconnect
from starlette.responses import Response
from starlette.routing import Route

from tidegate.errors import AccessDenied, EventBusError
from tidegate.gateway.access.policy import AccessPolicy, denial_response
from tidegate.gateway.http.admin_payloads import parse_streams_query
from tidegate.server.health_report import build_health_report
from tidegate.stream.requests import (
    BadInput,
    BodyError,
    body_error_response,
    decoded,
    read_body,
    shown,
)
from tidegate.stream.responses import error_response, json_response, retry_after

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.requests import Request

    from tidegate.events import EventBus
    from tidegate.gateway import Gateway
    from tidegate.gateway.access.access import Access

    Endpoint = Callable[[EventBus | None, Request], Awaitable[Response]]


_MAX_BODY_BYTES: Final = 128 * 1024
_TIMEOUT: Final = 30.0


class _Selection(msgspec.Struct, forbid_unknown_fields=True):
    ids: Annotated[list[str], msgspec.Meta(max_length=1000)] | None = None
    type: str | None = None
    group: str | None = None
    all: bool = False


def build_event_routes(bus: EventBus | None, access: Access, gateway: Gateway) -> list[Route]:
    """Return the routes. Without a bus they report ``enabled: false``."""
    policy = AccessPolicy(access, gateway.namespaces)

    async def respond(endpoint: Endpoint, request: Request) -> Response:
        try:
            policy.check_admin(await policy.grant(request, ()))
            async with asyncio.timeout(_TIMEOUT):
                return await endpoint(bus, request)
        except AccessDenied as denied:
            return denial_response(denied, request.scope, form="status")
        except BadInput as bad:
            return error_response(400, bad.code, bad.error)
        except BodyError as error:
            return body_error_response(error)
        except ClientDisconnect:
            return Response(status_code=400)
        except (EventBusError, TimeoutError) as error:
            reason = str(error) or f"not finished after {_TIMEOUT:g} s; repeat the request"
            return error_response(503, "event_streams_unavailable", reason, retry_after())

    async def health(bus: EventBus | None, _: Request) -> Response:
        """Report which parts of the process work, and which are failing."""
        return json_response(await build_health_report(gateway, bus))

    table: list[tuple[str, str, Endpoint]] = [
        ("GET", "health", health),
        ("GET", "events/outbox", _outbox_status),
        ("GET", "events/dlq", _list),
        ("POST", "events/dlq/requeue", _requeue),
        ("POST", "events/dlq/purge", _purge),
        ("GET", "events/dlq/{id}", _show),
    ]
    return [
        Route(f"/v1/{path}", partial(respond, endpoint), methods=[method])
        for method, path, endpoint in table
    ]


async def _outbox_status(bus: EventBus | None, _: Request) -> Response:
    """Get the outbox's row counts, its backlog and its relays."""
    outbox: Any = bus and bus.transports.get("outbox")
    if outbox is None:
        return json_response({"enabled": False})
    return json_response({"enabled": True, **msgspec.structs.asdict(await outbox.admin.status())})


async def _list(bus: EventBus | None, request: Request) -> Response:
    """List a page of dead letters."""
    query = request.query_params
    after, limit = parse_streams_query(query)
    if bus is None:
        return json_response({"enabled": False, "letters": [], "next": None})
    letters = await bus.dlq.list(
        event_type=query.get("type"), group=query.get("group"), after=after, limit=limit + 1
    )
    last = letters[limit - 1].id if len(letters) > limit else None
    return json_response({"enabled": True, "letters": letters[:limit], "next": last})


async def _show(bus: EventBus | None, request: Request) -> Response:
    """Get one dead letter with its event."""
    letter_id = request.path_params["id"]
    if bus is not None and (letter := await bus.dlq.show(letter_id)):
        return json_response(letter)
    return error_response(404, "dead_letter_not_found", f"no dead letter has id {shown(letter_id)}")


async def _requeue(bus: EventBus | None, request: Request) -> Response:
    """Deliver the selected dead letters again."""
    selection = await _read_selection(request)
    return json_response({"requeued": await bus.dlq.requeue(**selection) if bus else 0})


async def _purge(bus: EventBus | None, request: Request) -> Response:
    """Permanently delete the selected dead letters."""
    selection = await _read_selection(request)
    return json_response({"purged": await bus.dlq.purge(**selection) if bus else 0})


async def _read_selection(request: Request) -> dict[str, Any]:
    body = decoded(msgspec.json.Decoder(_Selection), await read_body(request, _MAX_BODY_BYTES))
    if not (body.ids or body.type or body.group or body.all):
        raise BadInput("invalid_body", 'select letters with "ids", "type", "group" or "all": true')
    return {"ids": body.ids, "event_type": body.type, "group": body.group}
