"""One JetStream stream: creation, compare-and-set writes and reads from its leader."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import re
import secrets
import time
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import quote

import msgspec

from tidegate.backends.nats.connection import NotExecuted, Outgoing
from tidegate.errors import BrokerUnavailable, ConfigError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence

    from tidegate.backends.nats.connection import Connection, Incoming


_log = logging.getLogger("tidegate.nats")

EXPECTED: Final = "Nats-Expected-Last-Subject-Sequence"
MESSAGE_ID: Final = "Nats-Msg-Id"
ROLLUP: Final = {"Nats-Rollup": "sub"}
"""Makes a message replace all earlier ones on its subject."""

_FORMAT: Final = "1"
_MAX_TTL: Final = 50 * 365 * 86_400
_CONCURRENCY: Final = 64
_CONCURRENT_BATCHES: Final = 8  # a server allows 50 per stream, over all clients
_MAX_BATCH: Final = 1000  # the server's default
_MAX_OPEN_BATCHES: Final = 50
_DEFAULT_SIZE: Final = 2**30
_NEARLY_FULL: Final = 0.8
_UPDATE_ATTEMPTS: Final = 20
_DISRUPTIONS: Final = {b"CREATED", b"DELETED", b"LEADER_ELECTED", b"RESTORE_COMPLETE"}
_RETRY_PAUSE: Final = 0.05
_REPLICA_TIMEOUT: Final = 1.0
_MAX_STEPS_BACK: Final = 10

# Error codes from the server's errors.json.
_NO_MESSAGE: Final = 10037
_LARGE_MESSAGE: Final = 10054
_NAME_IN_USE: Final = 10058
_NO_STREAM: Final = 10059
_OTHER_STREAM: Final = 10060
_INVALID_ROLLUP: Final = 10111
_SIZE_REQUIRED: Final = 10113
_NOT_ATOMIC: Final = 10174
_LARGE_BATCH: Final = 10199
_WRONG_SEQUENCE: Final = {10071, 10164}
_STREAM_FULL: Final = 10077
_FULL: Final = {10002, 10023, _STREAM_FULL}  # the account, the server, the stream
_DISABLED: Final = {10039, 10076}
_TRANSIENT: Final = {10008, 10009, 10118, 10158, 10176, 10210}  # no leader, or a write in progress


class ApiError(BrokerUnavailable):
    """JetStream responded with the error ``number``."""

    number = 0


class StoreFull(ApiError):
    """A storage limit is reached. On one replica, the start of a batch may have been stored."""


class MessageTooLarge(ApiError):
    """A message exceeds the limit that `Stream.max_message` already had."""


class Conflict(NotExecuted):
    """A subject's last sequence is not the expected one, or can no longer be relied on."""


class BatchTooLarge(Conflict):
    """The server has a lower limit than `Stream.max_batch` or `max_message` had. Build it again."""


class Stored(msgspec.Struct):
    """A message read from a stream."""

    seq: int
    subject: str = ""
    data: bytes = b""
    time: str = ""


class Page[T](NamedTuple):
    """A part of a sorted listing, by name. ``limit`` is the size of a full page."""

    entries: dict[str, T]
    total: int
    limit: int


async def read_pages[T](read: Callable[[int], Awaitable[Page[T]]]) -> dict[str, T]:
    """Return a listing with every entry that exists throughout the call.

    A page starts at an offset, so a deletion between two requests would hide another entry. The
    pages therefore overlap, and a page without a known entry is read again from further back.
    """
    found: dict[str, T] = {}
    offset = 0
    steps_back = 0
    while steps_back <= _MAX_STEPS_BACK:
        page = await read(offset)
        step = page.limit - math.ceil(page.limit / 16)
        if offset and found.keys().isdisjoint(page.entries):
            offset = max(0, offset - step)
            steps_back += 1
            continue
        found |= page.entries
        if offset + page.limit >= page.total:
            return found
        offset += step
    raise BrokerUnavailable("A listing of NATS kept changing while it was read.")


def escape(text: str) -> str:
    """Percent-encode a non-empty string as one subject token."""
    return quote(text, safe=":@|+=,").replace(".", "%2E")


def digest(text: str) -> str:
    """Hash a string of any length to a subject token."""
    return hashlib.blake2b(text.encode(errors="surrogatepass"), digest_size=16).hexdigest()


def expire_after(seconds: float) -> dict[str, str]:
    """Return the header that deletes a message after at least ``seconds``."""
    return {"Nats-TTL": str(math.ceil(max(1, min(seconds, _MAX_TTL))))}


async def map_concurrently[T, R](
    call: Callable[[T], Awaitable[R]], items: Iterable[T], limit: int = _CONCURRENCY
) -> list[R]:
    """Map with bounded concurrency. After a failure, finish the running calls and raise it."""
    pending = list(items)
    results = []
    if len(pending) == 1:
        return [await call(pending[0])]
    for start in range(0, len(pending), limit):
        calls = map(call, pending[start : start + limit])
        for result in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            results.append(result)
    return results


class Stream:
    """A stream of all subjects below ``root``. It is created again if it was deleted.

    Methods raise `BrokerUnavailable`. Within the connection's timeout they retry only requests
    that are known to have had no effect.

    ``share`` is its part of the URL's ``max_bytes``.

    Attributes:
        max_batch: the most messages in one write, leaving room for a checkpoint.
        max_message: the stream's limit in bytes for one message, as of the last rejection. An
            operator can change it, so call `read_size_limit` before refusing an event.
        round_trip: the seconds of the fastest request in this `generation`. That is the server's
            distance without any load.
    """

    def __init__(
        self, connection: Connection, name: str, root: str, share: float = 1, **config: Any
    ) -> None:
        self.connection = connection
        self.name = name
        self.root = root
        self.max_batch = _MAX_BATCH - 1
        self.max_message = math.inf
        self.round_trip = math.inf
        self._timed_generation = -1  # the one that ``round_trip`` describes
        self._config: dict[str, Any] = {
            "name": name,
            "subjects": [f"{root}.>"],
            "num_replicas": connection.url.replicas,
            "storage": "file",
            "discard": "new",
            "allow_msg_ttl": True,
            "metadata": {"tidegate_format": _FORMAT},
            **config,
        }
        self._create_at = 0.0
        self._retry_until = math.inf
        self._batches = asyncio.Semaphore(_CONCURRENT_BATCHES)
        self._disruptions = 0
        self._share = share
        self._failed_batches: deque[str] = deque(maxlen=_MAX_OPEN_BATCHES)
        if connection.url.max_bytes:
            self._config["max_bytes"] = int(connection.url.max_bytes * share)

    @property
    def generation(self) -> int:
        """Changes on a reconnect, and when the stream is deleted, restored or gets a new leader."""
        return self.connection.generation + self._disruptions

    def check_generation(self, generation: int) -> None:
        """Raise `NotExecuted` if sequences read in ``generation`` may have been reused."""
        if generation != self.generation:
            raise NotExecuted(self.connection.describe("was disconnected or changed its leader"))

    async def open(self) -> None:
        """Create the stream or check the existing one. Raises `ConfigError` if it is unsuitable."""
        url = self.connection.url
        advisories = f"$JS.EVENT.ADVISORY.STREAM.*.{self.name}"
        await self.connection.subscribe(advisories, self._on_advisory)
        try:
            with suppress(NotExecuted):  # an election, which the next request waits for
                await self._read_account()
            config = (await self.api("STREAM.INFO"))["config"]
            self._check_config(config)
            await self._upgrade(config)
            await self.probe()
        except ApiError as error:
            raise ConfigError(
                f"{error}. Check the account's limits at {url}, and max_bytes, "
                f"replicas={url.replicas} and prefix={url.prefix} in the URL."
            ) from None
        except BrokerUnavailable:
            if not self.connection.denied:
                raise
        if self.connection.denied:
            raise ConfigError(
                f"NATS at {url} denied access ({self.connection.denied}). Allow the user to "
                f"publish and subscribe to {url.prefix}.>, $KV.>, $JS.> and _INBOX.>"
            )

    async def api(self, operation: str, consumer: str = "", /, **body: Any) -> Any:
        """Call ``$JS.API.<operation>`` on this stream or one of its consumers."""
        subject = f"$JS.API.{operation}.{self.name}.{consumer}".removesuffix(".")
        return await self._call([Outgoing(subject, msgspec.json.encode(body) if body else b"")])

    async def write(self, *messages: Outgoing) -> int:
        """Store all messages or none, and return the last one's sequence. May raise `Conflict`."""
        if len(messages) == 1:
            return int((await self._call(messages))["seq"])
        try:
            async with asyncio.timeout(self.connection.timeout), self._batches:
                return int((await self._call(messages))["seq"])
        except TimeoutError:
            raise BrokerUnavailable(self.connection.describe("did not respond")) from None

    async def update(self, initial: Outgoing, merge: Callable[[bytes], Outgoing]) -> bytes:
        """Write a subject's first value, or ``merge(value)``. Return the resulting value."""
        for attempt in range(_UPDATE_ATTEMPTS):
            found = await self.get(last_by_subj=initial.subject)
            message = merge(found.data) if found else initial
            if found and found.data == message.data:
                return found.data
            headers = {**(message.headers or {}), EXPECTED: str(found.seq if found else 0)}
            with suppress(Conflict):
                await self.write(message._replace(headers=headers))
                return message.data
            await asyncio.sleep(0.01 * attempt)
        raise Conflict(f"{initial.subject} has too many concurrent writers")

    async def is_duplicate(self, message_id: str) -> bool:
        """Return whether an id is in the duplicate window, without storing anything."""
        headers = {MESSAGE_ID: message_id, "Nats-Rollup": "-"}  # the server checks the id first
        try:
            return "duplicate" in await self._call([Outgoing(f"{self.root}.probe", b"", headers)])
        except ApiError as error:
            if error.number != _INVALID_ROLLUP:
                raise
            return False

    async def probe(self) -> None:
        """Reach the leader without storing anything. It then knows all earlier subscriptions."""
        if self.connection.full:  # any write makes a full leader step down
            await self.get(seq=1)
            return
        try:
            await self.write(Outgoing(f"{self.root}.probe", b"", {"Nats-Expected-Stream": "-"}))
        except ApiError as error:
            # A full stream rejects the probe for its size, but can still be read.
            if error.number != _OTHER_STREAM:
                await self.get(seq=1)

    async def check_space(self, batch_id: str = "-") -> None:
        """Raise `StoreFull` if the server or account is full. Otherwise discard an open batch."""
        headers = {"Nats-Batch-Id": batch_id, "Nats-Batch-Sequence": "0"}
        message = Outgoing(f"{self.root}.probe", bytes(1024), headers)
        deadline = asyncio.get_running_loop().time() + self.connection.timeout
        response = await self.connection.request([message], deadline)
        await self._raise_if_full(msgspec.json.decode(response.data or b"{}").get("error", {}))

    async def read_size_limit(self) -> float:
        """Update and return `max_message`. No message can take all of the stream's space."""
        config = (await self.api("STREAM.INFO"))["config"]
        limits = config["max_msg_size"], int(config["max_bytes"] * _NEARLY_FULL)
        self.max_message = min((limit for limit in limits if limit > 0), default=math.inf)
        return self.max_message

    def describe_oversize(self, size: int) -> str:
        """Explain that a message exceeds `max_message`."""
        return (
            f"A message of {size} bytes exceeds the {self.max_message} that the NATS stream "
            f"{self.name} accepts. Raise its max_msg_size or max_bytes."
        )

    async def is_nearly_full(self) -> bool:
        """Compare with the stream's and the account's limit. The server's is not visible."""
        info, account = await self.api("STREAM.INFO"), await self._read_account()
        return bool(
            0 < info["config"]["max_bytes"] * _NEARLY_FULL < info["state"]["bytes"]
            or 0 < account["limits"]["max_storage"] * _NEARLY_FULL < account["storage"]
        )

    async def get(self, **query: str | int) -> Stored | None:
        """Read a message by ``seq``, ``last_by_subj``, or ``next_by_subj`` from ``seq`` on."""
        try:
            return msgspec.convert((await self.api("STREAM.MSG.GET", **query))["message"], Stored)
        except ApiError as error:
            if error.number != _NO_MESSAGE:
                raise
            return None

    async def scan(self, pattern: str, after: int = 0) -> AsyncIterator[Stored]:
        """Yield the matching messages that follow a sequence."""
        while message := await self.get(next_by_subj=pattern, seq=after + 1):
            after = message.seq
            yield message

    async def read_replica(self, subject: str, seq: int, count: int, size: int) -> list[Stored]:
        """Read up to ``count`` messages or ``size`` bytes from any replica. Some may be missing."""
        found: list[Stored] = []
        connection = self.connection
        done = asyncio.Event()

        async def collect(message: Incoming) -> None:
            if message.status:
                done.set()
            else:
                found.append(Stored(int(message.header(b"Nats-Sequence")), data=message.data))

        inbox = f"{connection.inbox}.read.{secrets.token_hex(6)}"
        query = {"next_by_subj": subject, "seq": seq, "batch": count, "max_bytes": size}
        request = Outgoing(f"$JS.API.DIRECT.GET.{self.name}", msgspec.json.encode(query))
        await connection.subscribe(inbox, collect)
        try:
            with suppress(TimeoutError, NotExecuted):
                async with asyncio.timeout(_REPLICA_TIMEOUT):
                    await connection.send(request, inbox)
                    await done.wait()
        finally:
            await connection.unsubscribe(inbox)
        return found

    async def page_subjects(self, pattern: str) -> AsyncIterator[dict[str, int]]:
        """Yield pages of the matching subjects and their counts. A deletion can hide some."""
        offset = 0
        while True:
            info = await self.api("STREAM.INFO", subjects_filter=pattern, offset=offset)
            yield info["state"].get("subjects", {})
            offset += info["limit"]
            if offset >= info["total"]:
                return

    async def list_subjects(self, pattern: str) -> set[str]:
        """Return the matching subjects."""

        async def read(offset: int) -> Page[int]:
            info = await self.api("STREAM.INFO", subjects_filter=pattern, offset=offset)
            return Page(info["state"].get("subjects", {}), info["total"], info["limit"])

        return set(await read_pages(read))

    async def count_subjects(self, pattern: str) -> int:
        """Count the matching subjects without transferring them."""
        return int((await self.api("STREAM.INFO", subjects_filter=pattern, offset=2**30))["total"])

    async def purge(self, pattern: str, before: int = 0, generation: int | None = None) -> int:
        """Delete matching messages, or those below a sequence of ``generation``. Count them."""
        if before == 1:  # some servers take this for no bound
            return 0
        body = msgspec.json.encode({"filter": pattern, "seq": before})
        request = Outgoing(f"$JS.API.STREAM.PURGE.{self.name}", body)
        return int((await self._call([request], generation))["purged"])

    async def delete(self, subject: str) -> None:
        """Delete a subject's last message. Unlike `purge`, this also frees its expiry timer."""
        if found := await self.get(last_by_subj=subject):
            body = msgspec.json.encode({"seq": found.seq, "no_erase": True})
            request = Outgoing(f"$JS.API.STREAM.MSG.DELETE.{self.name}", body)
            with suppress(ApiError):  # it has just been deleted
                await self._call([request], self.generation)

    async def _on_advisory(self, message: Incoming) -> None:
        self._disruptions += bytes(message.subject).split(b".")[4] in _DISRUPTIONS

    async def _upgrade(self, config: dict[str, Any]) -> None:
        """Add the subjects and features that an existing stream lacks, and apply its size."""
        wanted = {name: on for name, on in self._config.items() if name.startswith("allow_")}
        if self.connection.url.max_bytes:
            wanted |= {"max_bytes": self._config["max_bytes"], "discard": "new"}
        subjects = list(dict.fromkeys(config["subjects"] + self._config["subjects"]))
        if (upgraded := config | wanted | {"subjects": subjects}) != config:
            await self.api("STREAM.UPDATE", **upgraded)

    async def _read_account(self) -> Any:
        """Return the usage and limits that apply to this stream."""
        deadline = asyncio.get_running_loop().time() + self.connection.timeout
        response = await self.connection.request([Outgoing("$JS.API.INFO")], deadline)
        account = msgspec.json.decode(response.data or b"{}")
        if response.status or account.get("error", {}).get("err_code") in _DISABLED:
            raise ApiError(
                "NATS has JetStream disabled. "
                "Start it with --jetstream, and enable JetStream for the account"
            )
        if "error" in account:
            raise NotExecuted(f"NATS is unavailable: {account['error']['description']}")
        return account.get("tiers", {}).get(f"R{self.connection.url.replicas}", account)

    async def _choose_size(self) -> int:
        """Leave room for the other streams, and for other applications."""
        account = await self._read_account()
        limits = account["limits"]
        size = _DEFAULT_SIZE
        if limits["max_storage"] > 0:
            replicas = self.connection.url.replicas
            free = limits["max_storage"] // replicas - account["reserved_storage"]
            size = min(size, free // 3)
        size = max(2**20, int(size * self._share))
        return min(size, cap) if (cap := int(limits["storage_max_stream_bytes"])) > 0 else size

    def _check_config(self, config: dict[str, Any]) -> None:
        url = self.connection.url
        found = config.get("metadata", {}).get("tidegate_format")
        if found != _FORMAT:
            raise ConfigError(
                f"The stream {self.name} at {url} has storage format {found!a}, but this version "
                f"reads format {_FORMAT}. Upgrade Tidegate or use another ?prefix=."
            )
        if config["num_replicas"] < url.replicas:
            _log.warning(
                "The stream %s has %d replicas, not %d. Change it with `nats stream edit`.",
                self.name,
                config["num_replicas"],
                url.replicas,
            )

    async def _call(self, messages: Sequence[Outgoing], generation: int | None = None) -> Any:
        now = asyncio.get_running_loop().time
        deadline = now() + self.connection.timeout
        while True:
            if generation is not None:
                self.check_generation(generation)
            try:
                return await self._call_once(messages, deadline)
            except ApiError, Conflict:
                raise
            except BrokerUnavailable as error:
                # Once an outage has lasted for the timeout, calls fail without waiting.
                self._retry_until = min(self._retry_until, deadline)
                final = self.connection.closed or not isinstance(error, NotExecuted)
                overdue = now() + 2 * _RETRY_PAUSE > self._retry_until
                if overdue:  # this server may be cut off from its cluster
                    self.connection.abandon_server()
                if final or overdue:
                    raise
                await asyncio.sleep(_RETRY_PAUSE)
                if EXPECTED in (messages[-1].headers or ()):
                    # A restored stream reuses sequences, so the caller must read again.
                    raise Conflict(str(error)) from None

    async def _send_batch(self, messages: Sequence[Outgoing], deadline: float) -> Incoming:
        # A server that fills up during a commit keeps the batch open, and allows only a few.
        for failed in list(self._failed_batches):
            await self.check_space(failed)
            with suppress(ValueError):
                self._failed_batches.remove(failed)
        batch_id = secrets.token_hex(8)
        may_be_open = True
        try:
            response = await self.connection.request(_as_batch(batch_id, messages), deadline)
            error = msgspec.json.decode(response.data or b"{}").get("error", {})
            may_be_open = error.get("err_code") in (*_FULL, _LARGE_MESSAGE)
            return response
        finally:
            if may_be_open:
                self._failed_batches.append(batch_id)

    async def _check_size(
        self, messages: Sequence[Outgoing], known_limit: float, *, refused: bool
    ) -> None:
        """Raise `BatchTooLarge` if a size limit that was not known explains a rejection."""
        size = max(len(message.data) for message in messages)
        if (limit := await self.read_size_limit()) < known_limit and (refused or size > limit):
            raise BatchTooLarge(self.describe_oversize(size))

    async def _raise_if_full(self, error: dict[str, Any]) -> None:
        if error.get("err_code") in _FULL:
            problem = (
                f"NATS cannot store more in {self.name}: {error['description']}. "
                "If this lasts, raise the storage limit"
            )
            with suppress(NotExecuted):
                await self.connection.report_full(problem)
            raise StoreFull(problem)

    async def _call_once(self, messages: Sequence[Outgoing], deadline: float) -> Any:
        send = self._send_batch if len(messages) > 1 else self.connection.request
        known_limit = self.max_message
        started = time.perf_counter()
        response = await send(messages, deadline)
        if response.data:
            self._note_round_trip(time.perf_counter() - started)
            result = msgspec.json.decode(response.data)
            if "error" not in result:
                self._retry_until = math.inf
                return result
            number = result["error"].get("err_code")
            description = result["error"]["description"]
            if number in (_LARGE_MESSAGE, _STREAM_FULL) and messages[0].subject[:4] != "$JS.":
                await self._check_size(messages, known_limit, refused=number == _LARGE_MESSAGE)
            await self._raise_if_full(result["error"])
        else:
            number = _NO_STREAM
            description = "it has no leader"
        problem = f"Cannot use the NATS stream {self.name}: {description}"
        if number in _WRONG_SEQUENCE:
            raise Conflict(problem)
        if number == _LARGE_BATCH and len(messages) > 3:
            limit = re.search(r"\d+", description)
            self.max_batch = max(2, min(len(messages) - 2, int(limit[0]) - 1 if limit else 0))
            raise BatchTooLarge(problem)
        if number in (_NO_STREAM, _NOT_ATOMIC):
            await self._create(deadline)
        if number in (_NO_STREAM, _NOT_ATOMIC) or number in _TRANSIENT:
            raise NotExecuted(problem)
        self._retry_until = math.inf
        error = (MessageTooLarge if number == _LARGE_MESSAGE else ApiError)(problem)
        error.number = number
        raise error

    def _note_round_trip(self, seconds: float) -> None:
        if seconds < self.round_trip or self._timed_generation != self.generation:
            self.round_trip = seconds
            self._timed_generation = self.generation

    async def _create(self, deadline: float) -> None:
        now = asyncio.get_running_loop().time()
        if now < self._create_at:
            return
        self._create_at = now + 1
        request = Outgoing(f"$JS.API.STREAM.CREATE.{self.name}", msgspec.json.encode(self._config))
        try:
            await self._call_once([request], min(deadline, self._create_at))
        except ApiError as error:
            if error.number == _SIZE_REQUIRED:
                self._config["max_bytes"], self._create_at = await self._choose_size(), 0.0
            elif error.number == _NAME_IN_USE:
                await self._upgrade((await self.api("STREAM.INFO"))["config"])
            else:
                raise
        except BrokerUnavailable:
            pass  # the caller retries


async def open_bucket(connection: Connection, purpose: str) -> Stream:
    """Open a key-value bucket. Keys are the subjects below its ``root``."""
    name = f"{connection.url.prefix}_{purpose}"
    bucket = Stream(
        connection,
        f"KV_{name}",
        f"$KV.{name}",
        share=0.1,
        max_msgs_per_subject=1,
        allow_rollup_hdrs=True,
    )
    await bucket.open()
    return bucket


def _as_batch(batch_id: str, messages: Sequence[Outgoing]) -> list[Outgoing]:
    batch = []
    for number, (subject, data, own) in enumerate(messages, 1):
        headers = {**(own or {}), "Nats-Batch-Id": batch_id, "Nats-Batch-Sequence": str(number)}
        if number == len(messages):
            headers["Nats-Batch-Commit"] = "1"
        batch.append(Outgoing(subject, data, headers))
    return batch
