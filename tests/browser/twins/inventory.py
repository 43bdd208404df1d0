"""Describes the global state of a server process, as strings under the manual's names."""

import gc
import logging
import os
import re
import resource
import signal
import socket
import sqlite3
import sys
import threading
import warnings

# The server and the framework start these on demand, so their number varies.
POOLS = ("AnyIO worker thread", "ThreadPoolExecutor", "asyncio", "uvloop")
PROXIES = ("config", "g", "request", "session")  # Flask's template globals


def describe_process():
    threads = {re.sub(r"[-_]\d+.*", "", thread.name) for thread in threading.enumerate()}
    return {
        **{name: "a thread" for name in threads if name not in POOLS},
        **{number.name: describe(signal.getsignal(number)) for number in signal.Signals},
        **{f"os.environ[{name!r}]": value for name, value in os.environ.items() if name != "PWD"},
        **describe_loggers(),
        "gc": repr((gc.isenabled(), gc.get_threshold(), gc.get_freeze_count())),
        "RLIMIT_NOFILE": repr(resource.getrlimit(resource.RLIMIT_NOFILE)),
        "socket.getdefaulttimeout": repr(socket.getdefaulttimeout()),
        "sqlite3.adapters": describe(sqlite3.adapters),
        "sqlite3.converters": describe(sqlite3.converters),
        "sys.excepthook": describe([sys.excepthook, sys.unraisablehook, threading.excepthook]),
        "sys.getrecursionlimit": repr(sys.getrecursionlimit()),
        "sys.getswitchinterval": repr(sys.getswitchinterval()),
        "warnings.filters": describe(warnings.filters),
    }


def describe(value):
    """Return a value's representation without the addresses that differ between processes."""
    return re.sub(r" at 0x\w+", "", repr(value))


def describe_loggers():
    """Leave out those with default settings, which an import may have created."""
    found = {}
    for logger in [logging.root, *logging.root.manager.loggerDict.copy().values()]:
        if isinstance(logger, logging.Logger):
            handlers = [type(handler).__name__ for handler in logger.handlers]
            state = logger.level, handlers, logger.filters, logger.disabled, not logger.propagate
            if any(state):
                found[logger.name] = describe(state)
    return found


def describe_settings(settings, name=""):
    """Flatten nested settings. Each value is listed under its last key."""
    if isinstance(settings, list) and settings and isinstance(settings[0], dict):
        children = [(name, child) for child in settings]
    elif isinstance(settings, dict):
        children = list(settings.items())
    else:
        return {name: describe(settings)}
    found = {}
    for key, child in children:
        for last_key, value in describe_settings(child, str(key)).items():
            found[last_key] = found.get(last_key, "") + value
    return found


def describe_signals(*modules):
    """Count the receivers of Django's or Flask's signals."""
    return {
        name: str(len(value.receivers))
        for module in modules
        for name, value in vars(module).items()
        if hasattr(value, "receivers")
    }


def describe_sqlalchemy():
    """Count the listeners that apply to all instances of a class."""
    import sqlalchemy as sa
    from sqlalchemy import orm

    found = {}
    for target in sa.Engine, sa.Pool, sa.MetaData, sa.Table, orm.Session, orm.Mapper:
        names = target.dispatch._event_names
        counts = [len(getattr(target.dispatch, name)._clslevel.get(target, ())) for name in names]
        found[target.__name__] = repr(counts)
    return found


def describe_jinja(environment):
    names = environment.globals | environment.filters
    functions = {name: describe(value) for name, value in names.items() if name not in PROXIES}
    return functions | {"{% live %}": describe(sorted(environment.extensions))}
