"""Inserts events into the outbox, in Django's current transaction."""

from __future__ import annotations

from contextlib import nullcontext
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from tidegate.capture.django.query_log import hide_statements
from tidegate.capture.django.recording import Recording
from tidegate.capture.django.transactions import open_transaction
from tidegate.capture.recording import is_capturing
from tidegate.django.conf import read_settings
from tidegate.django.databases import list_aliases
from tidegate.gateway.publish.reauthorization import check_history_keeps_marks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.capture.django.database import DjangoDatabase
    from tidegate.capture.frames import LiveEvent
    from tidegate.events.transports.base import Frame


def publish(
    channel: str,
    type: str,  # noqa: A002 - the name of the field on the wire
    data: Any = None,
    *,
    using: str | None = None,
    reauthorize: bool = False,
) -> None:
    """Publish an event if the current transaction commits, or now if there is none.

    In async code, call it through ``sync_to_async``.

    Args:
        channel: a name such as ``user:7``.
        type: a name such as ``loan.renewed``.
        data: anything that msgspec encodes as JSON, up to 1 MiB.
        using: the database whose transaction to join; normally ``default``.
        reauthorize: end each stream that receives the event, so that its client reconnects and
            its access is checked again.

    Raises:
        InvalidChannelName: the channel is invalid.
        InvalidEventType: the type is invalid.
        InvalidEvent: the type is reserved.
        UnknownPayload: the data cannot be encoded.
        PayloadTooLarge: the data is too large.
        ConfigError: ``reauthorize`` is set, and the channel keeps no history.
        SchemaMismatch: the migration has not run.
        ImproperlyConfigured: the app is not installed, or the database carries no events.
    """
    from tidegate.capture.frames import LiveEvent, build_explicit_frame  # noqa: PLC0415

    event = LiveEvent(channel, type, data)
    frame = build_explicit_frame(event, reauthorize=reauthorize)
    if reauthorize:
        check_reauthorize(channel)
    write_frames(using or list_aliases()[0], [(event, frame)])


def check_reauthorize(channel: str) -> None:
    """Raise `ConfigError` if a channel or a template belongs to a namespace without history."""
    check_history_keeps_marks(read_settings().options.get("namespaces", ()), channel)


def store_captured(
    database: DjangoDatabase,
    events: Sequence[tuple[LiveEvent, Frame]],
    *,
    opens_transaction: bool = True,
) -> None:
    """Insert the events of watched models, unless a migration precedes the outbox."""
    connection = database.connection
    if database.is_migrating:
        is_set_up = apps.is_installed("tidegate.django") and connection.alias in list_aliases()
        if not (is_set_up and database.catalog.has_outbox(database, None)):
            return
    _check_database(connection.alias)
    _insert(connection, events, opens_transaction=opens_transaction)


def write_frames(alias: str, events: Sequence[tuple[LiveEvent, Frame]]) -> None:
    """Insert encoded events. Raises the last two errors of `publish`."""
    _check_database(alias)
    _insert(connections[alias], events)


def forget_checks(**_: object) -> None:
    """Receive ``setting_changed``, which a test sends."""
    _check_database.cache_clear()


@lru_cache(maxsize=64)  # only a success, which would cost each write a tenth of its time
def _check_database(alias: str) -> None:
    if not apps.is_installed("tidegate.django"):
        raise ImproperlyConfigured('Add "tidegate.django" to INSTALLED_APPS, and run migrate.')
    if alias not in list_aliases():
        raise ImproperlyConfigured(
            f"No relay reads the database {alias!r}, so its events would be lost. "
            'Add it to TIDEGATE["DATABASES"], and let your routers migrate "tidegate" there.'
        )


def _insert(
    connection: Any, events: Sequence[tuple[LiveEvent, Frame]], *, opens_transaction: bool = True
) -> None:
    """Insert in the current transaction, without a savepoint, or else in a new one."""
    from tidegate.django.outbox import get_outbox  # noqa: PLC0415

    needs_block = opens_transaction and not connection.in_atomic_block
    joined = open_transaction(connection) if needs_block else nullcontext()
    with hide_statements(connection), joined:
        get_outbox(connection).write(connection, [frame for _, frame in events])
        if is_capturing():
            Recording(events).schedule(connection)
