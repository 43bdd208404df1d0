"""Counts what a process holds, whenever the driver asks through a socket."""

import asyncio
import ctypes
import gc
import json
import os
import re
import secrets
import signal
import socket
import sys
import threading
from collections import Counter, deque
from contextlib import suppress
from pathlib import Path

COUNT = b"?"
LEAK = b"+"
CONTAINERS = (dict, list, set, deque, bytearray)
LARGE = 100  # entries, from which a container is listed even if it is not Tidegate's

planted = []


def start_answering(descriptor, port):
    threading.Thread(target=answer, args=[descriptor, port], daemon=True).start()


def answer(descriptor, port):
    with socket.socket(fileno=descriptor) as link, suppress(ConnectionError):
        while request := link.recv(1):
            if request == LEAK:
                planted.append(secrets.token_hex(8))
            else:
                link.sendall(json.dumps(take_census(port)).encode() + b"\n")
    os.killpg(0, signal.SIGKILL)  # the driver has gone, and gunicorn would replace a worker


def take_census(port):
    ctypes.CDLL(None).malloc_trim(0)  # or the memory would include what the last census needed
    status = Path("/proc/self/status").read_text()
    found = Counter(
        memory=int(re.search(r"VmRSS:\s+(\d+)", status)[1]) * 1024,
        threads=int(re.search(r"Threads:\s+(\d+)", status)[1]),
    )
    found.update(f"descriptors of {kind}" for kind in list_descriptors(port))
    objects = find_objects()
    found["objects"] = len(objects)
    kinds = Counter(map(type, objects))
    for kind, number in kinds.items():
        found[f"objects of {kind.__module__}.{kind.__name__}"] += number
    own_kinds = {kind for kind in kinds if str(kind.__module__).startswith("tidegate")}
    container_kinds = {kind for kind in kinds if issubclass(kind, CONTAINERS)}

    def count_entries(owner, attributes):
        for name, value in attributes:
            if type(value) in container_kinds:
                found[f"entries of {owner}.{name}"] += len(value)

    for item in objects:
        kind = type(item)
        if kind in container_kinds and len(item) >= LARGE:
            found[f"entries of the {kind.__name__} at {id(item):x}"] = len(item)
        elif kind in own_kinds:
            count_entries(kind.__name__, list_attributes(item))
        elif kind is asyncio.Task and not item.done():
            # The task that closes an abandoned async generator has no named coroutine.
            found[f"tasks of {getattr(item.get_coro(), '__qualname__', 'a generator')}"] += 1
    for name, module in list(sys.modules.items()):
        if name.startswith("tidegate"):
            count_entries(name, list(vars(module).items()))
    return +found


def list_descriptors(port):
    """Return each descriptor's kind, so that the clients' sockets do not hide a rise of others."""
    kinds = []
    for link in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # it has just been closed
            kind = str(link.readlink()).partition(":")[0]
            if kind == "socket":
                kinds.append("clients" if is_client(int(link.name), port) else "other sockets")
            else:
                kinds.append("files and pipes")
    return kinds


def is_client(descriptor, port):
    """Ask libc, because a `socket` object would own the descriptor, and may change its mode."""
    address = ctypes.create_string_buffer(128)
    ctypes.CDLL(None).getsockname(descriptor, address, ctypes.byref(ctypes.c_uint(128)))
    family = int.from_bytes(address[:2], sys.byteorder)
    return family == socket.AF_INET and int.from_bytes(address[2:4]) == port


def find_objects():
    """Return the objects that the collector tracks, and those, such as strings, that they hold."""
    gc.unfreeze()
    gc.collect()
    objects = gc.get_objects()
    untracked = {}
    holders = objects
    while holders:
        held = {id(item): item for item in gc.get_referents(*holders) if not gc.is_tracked(item)}
        holders = [item for key, item in held.items() if key not in untracked]
        untracked |= held
    return [*objects, *untracked.values()]


def list_attributes(item):
    """Return an object's stored attributes, without running its properties."""
    attributes = []
    with suppress(AttributeError):
        attributes += list(object.__getattribute__(item, "__dict__").items())
    for base in type(item).__mro__:
        for name in vars(base).get("__slots__", ()):
            with suppress(AttributeError):
                attributes.append((name, object.__getattribute__(item, name)))
    return attributes
