"""Declares queries and binds their arguments. Every ``manage.py`` command imports this module."""

from __future__ import annotations

import datetime as dt
import inspect
from dataclasses import dataclass, field
from decimal import Decimal
from enum import Enum
from functools import partial, wraps
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, ParamSpec, Protocol, TypeVar, cast
from uuid import UUID

from tidegate.capture.channels import ChannelTemplate, encode_channel
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Sequence


_P = ParamSpec("_P")
_R_co = TypeVar("_R_co", covariant=True)

_SCALARS: Final = (NoneType, int, float, Decimal, str, bytes, UUID, dt.date, dt.time, dt.timedelta)
_MAX_ARGUMENT_CHARS: Final = 8192


@dataclass(frozen=True, slots=True)
class BoundQuery:
    """A query with its arguments. Equal ones share a result.

    Attributes:
        function: the application's function.
        arguments: a comparable form of its arguments.
        call: calls the function with them.
        channels: the gateway's names of the channels whose events change the result.
        app_context: under Flask, that of the application whose client follows the query.
    """

    function: Callable[..., Any]
    arguments: Hashable = field(repr=False)
    call: Callable[[], Any] = field(compare=False, repr=False)
    channels: tuple[str, ...]
    app_context: Callable[[], Any] | None = None

    @property
    def name(self) -> str:
        """The function's name, for logs."""
        return _get_name(self.function)

    @property
    def is_async(self) -> bool:
        """Whether the function is a coroutine function."""
        return inspect.iscoroutinefunction(self.function)


class Query(Protocol[_P, _R_co]):
    """A function that `query` has decorated."""

    def __call__(self, *args: _P.args, **kwargs: _P.kwargs) -> _R_co:
        """Call the function as if it were not decorated."""

    def bind(self, *args: _P.args, **kwargs: _P.kwargs) -> Any:
        """Return a `BoundQuery`, which stands where a channel's name does.

        Raises:
            TypeError: the arguments do not fit the function, or one is neither scalar nor a tuple.
                A channel's field must be scalar.
            ValueError: the arguments are too long, or name no channel.
        """


def query(
    channel: str | Sequence[str], *more: str
) -> Callable[[Callable[_P, _R_co]], Query[_P, _R_co]]:
    """Decorate a function whose result all viewers with equal arguments share.

    The function may be async, and returns anything that encodes as JSON. It runs outside of any
    request, so everything that the result depends on, such as a tenant, must be an argument.

    Args:
        channel: one or more templates with parameters in braces, such as ``auction:{auction_id}``.
            Each event there causes an evaluation. A template with a null field is skipped.
        more: further templates.

    Raises:
        ConfigError: a template is malformed, or names no parameter of the function.
    """
    if callable(channel):
        raise ConfigError('A query needs a channel, as in @query("auction:{auction_id}").')
    texts = channel if isinstance(channel, list | tuple) and channel else [channel]
    templates = [ChannelTemplate(text) for text in (*texts, *more)]

    def decorate(function: Callable[_P, _R_co]) -> Query[_P, _R_co]:
        signature = inspect.signature(function)
        for name in {name for one in templates for name in one.fields} - {*signature.parameters}:
            raise ConfigError(
                f"The query's channel has the field {{{name}}}, which is not a parameter of "
                f"{function!r:.80}. Add a parameter for this value, and put its name in the braces."
            )

        # A wrapper, so that two declarations of one function keep their own channels.
        def call(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **kwargs)

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            return await call(*args, **kwargs)

        declared = wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)
        vars(declared)["bind"] = partial(_bind, function, signature, templates)
        return cast("Query[_P, _R_co]", declared)

    return decorate


def _bind(
    function: Callable[..., Any],
    signature: inspect.Signature,
    templates: list[ChannelTemplate],
    /,
    *args: Any,
    **kwargs: Any,
) -> BoundQuery:
    try:
        bound = signature.bind(*args, **kwargs)
    except TypeError as error:
        raise TypeError(
            f"{_get_name(function)}.bind(): {error}. Pass the arguments of the query's function."
        ) from None
    bound.apply_defaults()
    given = tuple(
        (name, tuple(sorted(value.items())) if parameter.kind is parameter.VAR_KEYWORD else value)
        for name, parameter in signature.parameters.items()
        # A default is the same for all viewers, so it may be any object.
        if (value := bound.arguments[name]) is not parameter.default or _is_comparable(value)
    )
    arguments = _freeze(given)
    if len(repr(given)) > _MAX_ARGUMENT_CHARS:
        raise ValueError(
            f"A query's arguments may have {_MAX_ARGUMENT_CHARS} characters. Pass a key instead of "
            "the data, and limit the length of what clients send."
        )
    for used in (name for template in templates for name in template.fields):
        if isinstance(bound.arguments[used], tuple):
            raise TypeError(
                f"The channel's field {{{used}}} is a tuple, so the query would never be updated. "
                "A template names one channel: use one that has the events of all these values."
            )
    names = [name for template in templates if (name := template.fill(bound.arguments))]
    if not names:
        raise ValueError(
            f"A field of the channel {templates[0].text!r} is None or empty, so the query would "
            "never be updated. Pass a value, or add another channel."
        )
    channels = tuple(dict.fromkeys(map(encode_channel, names)))
    return BoundQuery(function, arguments, partial(function, *args, **kwargs), channels)


def _get_name(function: object) -> str:
    return getattr(function, "__qualname__", type(function).__name__)


def _is_comparable(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_comparable, value))
    return isinstance(value, (Enum, *_SCALARS))


def _freeze(value: object) -> tuple[object, ...]:
    """Return a key that separates equal values that can give different results, as 1 and True."""
    if isinstance(value, Enum):
        return type(value), value
    if isinstance(value, tuple):
        return type(value), *map(_freeze, value)
    if isinstance(value, _SCALARS):
        return type(value), value, str(value), str(getattr(value, "tzinfo", ""))
    raise TypeError(
        f"A query cannot take an argument of type {type(value).__name__}, because its viewers "
        "share it. Pass strings, numbers, UUIDs, dates, enums or tuples of those. For a model "
        "instance, pass its primary key."
    )
