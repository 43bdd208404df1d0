"""The method ``function.bind(...)``, which programs for earlier releases call. Do not extend it.

New code calls `declaration.bind`, which receives the outermost decorator and reads no stack frame.
The method has to find that decorator by itself.

`functools.wraps` copies a function's attributes to its wrapper. A copy of ``bind`` would skip the
wrapper, even one that removes private data. Python has no hook for being wrapped, and a query must
stay a real function for the frameworks that route to it. So its ``__dict__`` notices the copy.

An object proxy, such as a decorator made with wrapt, copies nothing and forwards ``bind``. Only the
query's name leads to it, so ``bind`` looks that name up.
"""

from __future__ import annotations

import functools
import inspect
import logging
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NoReturn

from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

_LOG: Final = logging.getLogger("tidegate.live")
_MISSING: Final = object()


def add_bind(function: Any, bind: Callable[..., Any], bind_through: Callable[..., Any]) -> None:
    """Set ``function.bind``. That of a wrapper calls ``bind_through(wrapper, ...)``."""
    if not _notices_wrappers():
        function.bind = _refuse_on_this_python
        return
    method = _create_bind(function, function, bind, bind_through)
    function.__dict__ = _Attributes({**vars(function), "bind": method}, bind_through)


def _notices_wrappers() -> bool:
    """Return whether `functools.wraps` still copies attributes in a way that `_Attributes` sees."""

    def function() -> None: ...

    def wrapper() -> None: ...

    method = object()
    function.__dict__ = _Attributes({"bind": method}, _refuse)
    functools.wraps(function)(wrapper)
    return getattr(wrapper, "bind", None) is not method


def _create_bind(
    owner: Any, wrapped: Any, bind_owner: Callable[..., Any], bind_through: Callable[..., Any]
) -> Callable[..., Any]:
    """Return the ``bind`` of ``owner``, which prefers a proxy that has taken the query's name."""
    name = getattr(wrapped, "__name__", "")
    module_names = getattr(inspect.unwrap(wrapped), "__globals__", {})
    has_warned = False  # about a proxy under another name

    def bind(*args: Any, **kwargs: Any) -> Any:
        nonlocal has_warned
        caller = sys._getframe(1)  # noqa: SLF001 - a query in a factory has no global name
        for named in (caller.f_locals.get(name), module_names.get(name)):
            if named is not owner and _is_proxy(named, bind):
                return bind_through(named, *args, **kwargs)
        namespaces = [caller.f_locals, caller.f_globals, module_names]
        if not has_warned and _has_wrapt_proxy(namespaces, bind):
            has_warned = True
            _LOG.warning(
                "The query %s has a wrapt decorator under another name, which its method bind() "
                "skips. Call tidegate.bind(function, ...) with the function that should run.",
                name,
            )
        return bind_owner(*args, **kwargs)

    return bind


def _has_wrapt_proxy(namespaces: Iterable[Mapping[str, Any]], bind: Callable[..., Any]) -> bool:
    """Look only at wrapt's objects, because reading any other's attribute could load it."""
    proxy_class = getattr(sys.modules.get("wrapt"), "FunctionWrapper", None)
    if proxy_class is None:
        return False
    values = [value for namespace in namespaces for value in list(namespace.values())]
    return any(issubclass(type(value), proxy_class) and _is_proxy(value, bind) for value in values)


def _is_proxy(value: object, bind: Callable[..., Any]) -> bool:
    """Return whether a callable forwards ``bind``. A cache is skipped on purpose."""
    try:
        forwards = callable(value) and getattr(value, "bind", None) is bind
        return forwards and not is_cache(value, getattr(value, "__wrapped__", None))
    except Exception:  # noqa: BLE001 - another object of that name, such as an unbound context local
        return False


def is_cache(wrapper: object, wrapped: object) -> bool:
    """A cache changes no value, but would freeze the result.

    Any other decorator above a cache copies or forwards its attributes, and must not be skipped.
    """
    if not hasattr(wrapper, "cache_info"):
        return False
    return any(
        getattr(wrapper, name, _MISSING) != getattr(wrapped, name, _MISSING)
        for name in ("cache_info", "cache_clear")
    )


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
        if caller.f_code is not getattr(functools.update_wrapper, "__code__", None):
            return _refuse
        wrapper = caller.f_locals.get("wrapper")
        wrapped = caller.f_locals.get("wrapped")
        if wrapper is None or wrapped is None:
            return _refuse_on_this_python
        if is_cache(wrapper, wrapped):
            bind = super().__getitem__(name)
        else:
            bind_wrapper = functools.partial(self._bind_through, wrapper)
            bind = _create_bind(wrapper, wrapped, bind_wrapper, self._bind_through)
        # The copy in progress fills the wrapper's old dict, so the new one needs all of it.
        attributes = {**vars(wrapper), **dict(self.items()), "bind": bind}
        with suppress(AttributeError, TypeError):
            wrapper.__dict__ = _Attributes(attributes, self._bind_through)
        return _refuse


def _refuse(*_: object, **__: object) -> NoReturn:
    raise ConfigError(
        "A decorator above @query has copied the query's attributes without functools.wraps, so "
        "the method bind() would skip it. Call tidegate.bind(function, ...) instead, or put that "
        "decorator below @query."
    )


def _refuse_on_this_python(*_: object, **__: object) -> NoReturn:
    raise ConfigError(
        "On this version of Python, a query's method bind() cannot find the decorators above "
        "@query. Call tidegate.bind(function, ...) instead."
    )
