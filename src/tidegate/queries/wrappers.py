"""Gives each decorator above a query its own ``bind``, which calls that decorator.

`functools.wraps` copies a function's attributes to its wrapper. A copy of ``bind`` would skip the
wrapper, even one that removes private data. Python has no hook for being wrapped, and a query must
stay a real function for the frameworks that route to it. So its ``__dict__`` notices the copy.
"""

from __future__ import annotations

import functools
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NoReturn

from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


def add_bind(function: Any, bind: Callable[..., Any], bind_through: Callable[..., Any]) -> None:
    """Set ``function.bind``. That of a wrapper calls ``bind_through(wrapper, ...)``."""
    function.__dict__ = _Attributes({**vars(function), "bind": bind}, bind_through)


class _Attributes(dict[str, Any]):
    """A ``__dict__``. Reading an attribute bypasses these methods, but copying it does not."""

    def __init__(self, attributes: dict[str, Any], bind_through: Callable[..., Any]) -> None:
        super().__init__(attributes)
        self._bind_through = bind_through

    def __iter__(self) -> Iterator[str]:
        """Make `dict.update` call `__getitem__`, which it does only if this is overridden."""
        return super().__iter__()

    def __getitem__(self, name: str) -> Any:
        if name != "bind":
            return super().__getitem__(name)
        caller = sys._getframe(1)  # noqa: SLF001 - documented, and the only way to the wrapper
        if caller.f_code is not functools.update_wrapper.__code__:
            return _refuse
        wrapper = caller.f_locals["wrapper"]
        bind = functools.partial(self._bind_through, wrapper)
        # The copy in progress fills the wrapper's old dict, so the new one needs all of it.
        attributes = {**vars(wrapper), **dict(self.items()), "bind": bind}
        with suppress(AttributeError, TypeError):
            wrapper.__dict__ = _Attributes(attributes, self._bind_through)
        return _refuse


def _refuse(*_: object, **__: object) -> NoReturn:
    raise ConfigError(
        "A decorator above @query has copied the query's attributes without functools.wraps, so "
        "bind() would skip it. Put that decorator below @query."
    )
