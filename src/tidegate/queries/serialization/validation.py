"""Lets pydantic validate and serialize a result, as FastAPI and Django Ninja do for a route.

No statement runs meanwhile, and no error that leaves this module contains a value.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from importlib import import_module
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Union

import msgspec

from tidegate._internal.serialization import dump_json
from tidegate.queries.errors import MissingRequestError, ResultError, describe_exception
from tidegate.queries.serialization import ninja, rows
from tidegate.queries.serialization.annotation_filter import hooks
from tidegate.queries.serialization.annotation_filter.annotations import read_shape
from tidegate.queries.serialization.annotation_filter.shapes import (
    ANY,
    Shape,
    list_all_models,
    summarize,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tidegate.queries.response_models import ResponseModel

_LOG: Final = logging.getLogger("tidegate.live")
_Options = dict[str, Any]

_MAX_PROBLEMS: Final = 5
_MAX_PATH: Final = 10
_MAX_SEARCHED: Final = 1000
"""Of a collection's items, for one that cannot be serialized."""

_NOT_LOADED: Final = ("StatementForbidden", "DetachedInstanceError", "MissingGreenlet")
_LOAD_ADVICE: Final = (
    "Encoding runs no statement, so load the data in the function, as with selectinload, "
    "select_related or prefetch_related. A commit expires what SQLAlchemy has loaded"
)
_REQUEST_ADVICE: Final = (
    "All viewers share a result, so there is no request. Give the query a response_model whose "
    "resolvers, validators and serializers do not ask for the request"
)
_ALIAS_ADVICE: Final = (
    "Pass response_model_by_alias=False to send the field names, as Django Ninja does by default, "
    "or True if the route has by_alias=True"
)


class Schema:
    """A type that pydantic has compiled.

    Attributes:
        is_ninja: it has one of Django Ninja's schemas, so Ninja's route is the one to match.
    """

    def __init__(self, adapter: Any, shape: Shape, subject: str) -> None:
        self._adapter = adapter  # pydantic's TypeAdapter
        self._subject = subject  # what error messages call the type
        self._models = list_all_models(shape)  # at any depth
        self.is_ninja = any(hooks.is_ninja_schema(model.cls) for model in self._models)
        self._has_warned_of_keys = False

    def validate(self, value: object, *, accepts_names: bool = False) -> Any:
        """Return the validated value, or raise `ResultError`.

        With ``accepts_names``, a field may be missing under an alias that only respells its name.
        """
        _load_querysets(value)
        validated = self._run(partial(self._validate, value, accepts_names=accepts_names))
        if "sqlmodel" in sys.modules:
            _prepare_table_rows(validated, set())
        return validated

    def dump(self, validated: object, exclude: set[str]) -> Any:
        """Return the lists, dicts and scalars that the route would send by default."""
        return self._run(partial(self._dump, validated, exclude=exclude), validated)

    def encode(self, validated: object, *, by_alias: bool) -> bytes:
        """Return the JSON that the route would send."""
        return self._run(partial(self._encode, validated, by_alias=by_alias), validated)

    def check_ninja_keys(self, validated: object, query_name: str) -> None:
        """Warn if the aliases are not what Ninja sends. Raise `ResultError` if they show more."""
        by_alias = self._dump_keys(validated, by_alias=True)
        by_name = self._dump_keys(validated, by_alias=False)
        comparison = ninja.KeyComparison(self._models, by_alias, by_name)
        if by_name is not None and comparison.has_extra_field:
            raise ResultError(
                "its response_model has a field by alias that it omits by name, so the query could "
                f"send a value that the route hides. {_ALIAS_ADVICE}"
            )
        needs_one_spelling = (by_alias is None) != (by_name is None)
        if (comparison.differs or needs_one_spelling) and not self._has_warned_of_keys:
            self._has_warned_of_keys = True
            _LOG.warning(
                "The query %s sends aliases as keys, unlike its Ninja route. %s.",
                query_name,
                _ALIAS_ADVICE,
            )

    def _dump_keys(self, validated: object, *, by_alias: bool) -> object:
        """Return ``None`` if that fails, as when a serializer reads a key in the other spelling."""
        dump = partial(self._adapter.dump_python, validated, by_alias=by_alias, warnings=False)
        try:
            return self._run(lambda given: dump(**given))
        except ResultError:
            return None

    @cached_property
    def _validator(self) -> Any:
        return ninja.Validator(self._adapter) if self.is_ninja else self._adapter

    def _validate(self, value: object, given: _Options, *, accepts_names: bool) -> object:
        options = {"from_attributes": True, **given}
        try:
            return self._validator.validate_python(value, **options)
        except sys.modules["pydantic_core"].ValidationError as error:
            problems = error.errors()
            has_django_values = any(_is_django_value(problem["input"]) for problem in problems)
            is_missing = any(problem["type"] == "missing" for problem in problems)
            tries_names = accepts_names and is_missing and self._has_only_respelling_aliases()
            if not has_django_values and not tries_names:
                raise
        if has_django_values:
            value = rows.adapt_django_values(value)
        if tries_names:
            options["by_name"] = True
        return self._validator.validate_python(value, **options)

    def _has_only_respelling_aliases(self) -> bool:
        """Return whether there are aliases, and all are like ``firstName`` for ``first_name``."""
        has_aliases = any(model.aliases for model in self._models)
        return has_aliases and not any(model.source_keys for model in self._models)

    def _dump(self, validated: object, given: _Options, *, exclude: set[str]) -> object:
        options = {
            "mode": "json",
            "by_alias": not self.is_ninja,
            "exclude": exclude or None,
            "warnings": False,  # they quote values
            **given,
        }
        try:
            return self._adapter.dump_python(validated, **options)
        except ValueError:  # pydantic rejects numpy values in untyped fields
            return self._adapter.dump_python(validated, fallback=_convert_unknown, **options)

    def _encode(self, validated: object, given: _Options, *, by_alias: bool) -> bytes:
        options = {"by_alias": by_alias, "warnings": False, **given}
        if self.is_ninja:
            # Its encoder has its own formats, such as times with milliseconds. pydantic encodes
            # what it rejects, such as a secret.
            encoder = import_module("ninja.responses").NinjaJSONEncoder
            dumped = self._adapter.dump_python(validated, **options)
            with suppress(TypeError, ValueError):
                text = json.dumps(
                    dumped, cls=encoder, ensure_ascii=False, allow_nan=False, separators=(",", ":")
                )
                return text.encode()
        encoded: bytes = self._adapter.dump_json(validated, **options)
        if b"NaN" in encoded or b"Infinity" in encoded:  # ser_json_inf_nan="constants" is no JSON
            parsed = json.loads(encoded, parse_constant=lambda _: None)
            return json.dumps(parsed, ensure_ascii=False, separators=(",", ":")).encode()
        return encoded

    def _build_options(self, refused_requests: list[KeyError]) -> _Options:
        return {"context": ninja.Context(refused_requests)} if self.is_ninja else {}

    def _run[T](self, step: Callable[[_Options], T], validated: object = None) -> T:
        """Run a step of pydantic's with its options. One that serializes passes its value."""
        refused_requests: list[KeyError] = []
        with rows.forbid_all_statements() as refused:
            try:
                outcome = step(self._build_options(refused_requests))
            except Exception as error:  # noqa: BLE001 - from the application's validators
                problem = self._describe(error, validated)
            else:
                if not refused and not refused_requests:
                    return outcome
                # What caught the error may have skipped a mask, or chosen another union member.
                problem = describe_exception([*refused, *refused_requests][0])
        if refused_requests:
            place = describe_exception(refused_requests[0])
            raise MissingRequestError(
                f"{self._subject} asks for the request ({place}). {_REQUEST_ADVICE}"
            )
        if refused or any(name in problem for name in _NOT_LOADED):
            problem += f". {_LOAD_ADVICE}"
        # Outside the `except` block, so that the original error is not its context.
        raise ResultError(f"its result does not fit {self._subject}: {problem}")

    def _describe(self, error: Exception, validated: object) -> str:
        if isinstance(error, sys.modules["pydantic_core"].ValidationError):
            problems = dict.fromkeys(map(self._describe_problem, error.errors()))
            return ", ".join(list(problems)[:_MAX_PROBLEMS])
        if validated is None:
            return describe_exception(error)
        # A serializer's error has no location, so search for the part that fails by itself.
        path: list[object] = []
        part = validated
        while len(path) < _MAX_PATH and self._try_dump(validated, path, {}) is None:
            for key, inner in islice(_list_parts(part), _MAX_SEARCHED):
                failure = self._try_dump(validated, path, {key: True})
                if failure is not None:
                    error = failure
                    part = inner
                    path.append(key)
                    break
            else:
                break
        return f"{self._describe_path(path)} ({describe_exception(error)})"

    def _try_dump(self, validated: object, path: list[object], include: Any) -> Exception | None:
        """Return the error from dumping only some parts of the value at a path."""
        for key in reversed(path):
            include = {key: include}
        try:
            self._adapter.dump_python(
                validated, mode="json", include=include, warnings=False, **self._build_options([])
            )
        except Exception as error:  # noqa: BLE001 - from the application's serializers
            return error
        return None

    def _describe_problem(self, problem: dict[str, Any]) -> str:
        """Name the field and the kind of error. pydantic's message can quote the value."""
        kind = problem["type"]
        if kind == "get_attribute_error":
            raised = str(problem["ctx"]["error"]).partition(":")[0]
            kind = f"reading it raised {raised}"
        if kind == "iteration_error" and rows.is_unread_result(type(problem["input"])):
            kind = "it cannot be read any more: call .all() on it in the function"
        return f"{self._describe_path(problem['loc'])} ({kind})"

    def _describe_path(self, path: Iterable[object]) -> str:
        """Name only the fields. Indexes and the keys of dicts are data."""
        parts = []
        for key in path:
            is_field = any(model.has_key(key) for model in self._models)
            parts.append(str(key) if is_field else "*")
        return ".".join(parts) or "the value"


def encode_response(response_model: ResponseModel, result: object, query_name: str) -> bytes:
    """Return the JSON that a route with this response model would send."""
    schema = _build_response_schema(response_model)
    annotation = response_model.annotation
    is_ninja_instance = hooks.is_ninja_schema(annotation) and annotation in type(result).__mro__
    if is_ninja_instance:  # Ninja does not run its resolvers on their own output
        ninja.check_whole_result(result, annotation, schema.validate)
    else:
        result = _read_iterators(result)
        try:
            result = schema.validate(result)
        except ResultError as error:
            raise ResultError(f"{error}{_advise_on_type(annotation, result)}") from None
    if response_model.by_alias is not None:
        return schema.encode(result, by_alias=response_model.by_alias)
    if schema.is_ninja:
        schema.check_ninja_keys(result, query_name)
    return schema.encode(result, by_alias=True)


def _advise_on_type(annotation: Any, result: object) -> str:
    """Return a sentence for the two usual mismatches of a whole result, or nothing."""
    if result is None:
        return ". The result is None. To allow that, add | None to response_model"
    is_list = isinstance(result, list) or rows.is_queryset(type(result))
    is_model = isinstance(annotation, type) and hooks.is_pydantic_model(annotation)
    if is_list and is_model and not hooks.is_root_model(annotation):
        return f". The result is a list, so pass response_model=list[{annotation.__name__}]"
    return ""


@lru_cache(maxsize=1024)
def _build_response_schema(response_model: ResponseModel) -> Schema:
    shape = read_shape(response_model.annotation)
    return Schema(response_model.adapter, shape, "its response_model")


@lru_cache(maxsize=4096)
def build_schema(shape: Shape) -> Schema | None:
    """Compile a part of a return annotation. Return ``None`` if pydantic cannot."""
    # pydantic would prefer `Any` to the member that hides a value.
    types = [option.annotation for option in summarize(shape).options if option is not ANY]
    pydantic = sys.modules.get("pydantic")
    if pydantic is None:
        return None
    try:
        annotation = Union[tuple(types)]  # type: ignore[valid-type]  # noqa: UP007
        adapter = pydantic.TypeAdapter(annotation)
    except Exception:  # noqa: BLE001 - a type can run any code
        return None
    names = " | ".join(getattr(cls, "__name__", "None") for cls in types)
    return Schema(adapter, shape, f"{names} in its return annotation")


def _is_django_value(value: object) -> bool:
    """Return whether pydantic can read a value only after `rows.adapt_django_values`."""
    return rows.is_manager(type(value)) or rows.is_lazy_text(type(value))


def _convert_unknown(value: object) -> object:
    """Convert a value that pydantic has left unfiltered, unless it may have fields."""
    if type(value).__module__.partition(".")[0] != "numpy" and not isinstance(value, msgspec.Raw):
        raise TypeError("pydantic cannot encode this type")
    return msgspec.json.decode(dump_json(value))


def _list_parts(value: object) -> Iterable[tuple[object, object]]:
    value = hooks.unwrap_root(value)
    if isinstance(value, list | tuple):
        return enumerate(value)
    if isinstance(value, dict | frozendict):
        return value.items()
    computed = dict.fromkeys(hooks.get_computed_fields(type(value)))
    return (computed | getattr(value, "__dict__", {})).items()


def _read_iterators(result: Any) -> object:
    """Read what a function has returned unread, while its statements are still allowed."""
    if type(result) in (dict, frozendict):
        return {key: _read_iterators(value) for key, value in result.items()}
    if rows.is_manager(type(result)):
        return result.all()
    if not rows.is_unread_result(type(result)) and not isinstance(result, Iterator):
        return result
    try:
        return list(result)
    except Exception as error:  # noqa: BLE001 - its text may have values
        problem = describe_exception(error)
    raise ResultError(
        f"reading the {type(result).__name__} that it returns raised {problem}. Call .all() or "
        "list() on it in the function, while the session is open"
    )


def _load_querysets(value: Any) -> None:
    """Run the querysets that a function has returned. They are its own statements."""
    if type(value) in (dict, frozendict, list, tuple):
        parts = value if type(value) in (list, tuple) else value.values()
        for part in parts:
            if type(part) not in rows.COLUMN_TYPES:
                _load_querysets(part)
    elif rows.is_queryset(type(value)):
        len(value)  # fills its cache


def _prepare_table_rows(value: Any, visited: set[int]) -> None:
    """Check the SQLModel rows that pydantic has accepted unread, as instances of the model."""
    if isinstance(value, dict | frozendict):
        parts = value.values()
    elif isinstance(value, list | tuple):
        parts = value  # type: ignore[assignment]
    elif not hooks.list_field_names(type(value)) or id(value) in visited:
        return
    elif rows.is_row(value):
        if rows.is_expired(value):
            raise rows.build_unloaded_error(value)
        _sort_columns(value)
        return
    else:
        visited.add(id(value))
        parts = getattr(value, "__dict__", {}).values()
    if not rows.COLUMN_TYPES.issuperset(map(type, parts)):
        for part in parts:
            if type(part) not in rows.COLUMN_TYPES:
                _prepare_table_rows(part, visited)


def _sort_columns(row: object) -> None:
    """Put a row's attributes in the order of its fields.

    pydantic dumps them in the order of the row's dict, which varies between processes. Equal
    results would get different digests.
    """
    loaded = vars(row)
    names = hooks.list_field_names(type(row))
    ordered = {name: loaded[name] for name in names if name in loaded}
    object.__setattr__(row, "__dict__", ordered | loaded)
