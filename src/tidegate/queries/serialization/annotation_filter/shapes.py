"""What a type annotation says about a value. `annotations` builds these descriptions.

The functions cache their answers, so call them only on a shape that is complete.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence


@dataclass(slots=True, eq=False)
class Shape:
    """One annotation. A union says several things about a value, and `ANY` nothing.

    Attributes:
        annotation: the type itself, for pydantic.
        members: the shapes of a union's members, or of what an alias stands for.
        model: the class with named fields that it stands for.
        item: for a collection, the shape of its items.
        positions: for a tuple of fixed length, the shape of each item.
        value: for a mapping, the shape of its values.
        literals: for a ``Literal``, its values, which tell the models of a union apart.
        has_hooks: pydantic runs code that can hide the value, as for a ``SecretStr``.
        hooked: the shape of the type that those hooks surround.
        field_infos: pydantic's ``Field(...)`` objects inside ``Annotated``.
        opaque_name: the name of a class whose fields are unknown, such as a DRF serializer.
    """

    annotation: Any = Any
    members: list[Shape] = field(default_factory=list)
    model: Model | None = None
    item: Shape | None = None
    positions: list[Shape] | None = None
    value: Shape | None = None
    literals: tuple[object, ...] = ()
    has_hooks: bool = False
    hooked: Shape | None = None
    field_infos: list[Any] = field(default_factory=list)
    opaque_name: str | None = None


class Spellings(NamedTuple):
    """The keys under which a result may have one field, and those that pydantic would read."""

    keys: frozenset[str]
    accepted: frozenset[str]


@dataclass(slots=True, eq=False)
class Model:
    """The fields that a pydantic model, dataclass, TypedDict, attrs class or Struct lets through.

    Attributes:
        cls: the class.
        annotation: the class with its type arguments.
        fields: their shapes by name.
        aliases: their names by alias. A dict may use either as its key.
        required: the names of those without a default.
        declared: the names of all its fields, also those that it excludes.
        spellings: for each field that pydantic may not simply read by its name.
        allows_extra: a dict's other keys stay, as pydantic's ``extra="allow"`` asks.
        has_hooks: the class has code or options that can hide a value, such as a serializer.
        source_keys: what its validation aliases read, unless they only respell a field's name.
    """

    cls: type
    annotation: Any
    fields: dict[str, Shape] = field(default_factory=dict)
    aliases: dict[str, str] = field(default_factory=dict)
    required: set[str] = field(default_factory=set)
    declared: set[str] = field(default_factory=set)
    spellings: dict[str, Spellings] = field(default_factory=dict)
    allows_extra: bool = False
    has_hooks: bool = False
    source_keys: set[str] = field(default_factory=set)

    def has_key(self, key: object) -> bool:
        """Return whether a key belongs to one of the fields, even to an excluded field."""
        return key in self.declared or key in self.aliases or key in self.source_keys


ANY: Final = Shape()


class Summary(NamedTuple):
    """What a shape allows, with its unions resolved.

    Attributes:
        options: the shapes that it offers, of which none is a union.
        models: the models that it names, or otherwise those inside its collections.
        names_model: one of its options is a model.
        has_collection: one of its options is a collection.
        mapping_value: the shape of the values, if one of its options keeps every key.
        has_hooks: one of its options has hooks.
        contains_hooks: an option or a part of a collection has hooks. Models are not searched.
        opaque_name: that of one of its options.
        is_plain: it has no model, hook or opaque class, so a scalar needs no further look.
    """

    options: list[Shape]
    models: list[Model]
    names_model: bool
    has_collection: bool
    mapping_value: Shape | None
    has_hooks: bool
    contains_hooks: bool
    opaque_name: str | None
    is_plain: bool


@lru_cache(maxsize=4096)
def summarize(shape: Shape) -> Summary:
    """Return what a shape allows."""
    options = [option for option in list_members(shape) if not option.members]
    contents = _collect(shape, _list_contents)
    named = [option.model for option in options if option.model]
    values = [option.value for option in options if option.value]
    if ANY in options:
        values.append(ANY)
    opaque_names = [option.opaque_name for option in options if option.opaque_name]
    contains_hooks = any(part.has_hooks for part in contents)
    return Summary(
        options=options,
        models=named or [part.model for part in contents if part.model],
        names_model=bool(named),
        has_collection=any(option.item or option.positions for option in options),
        mapping_value=unite(*values) if values else None,
        has_hooks=any(option.has_hooks for option in options),
        contains_hooks=contains_hooks,
        opaque_name=opaque_names[0] if opaque_names else None,
        is_plain=not (named or contains_hooks or opaque_names),
    )


def list_members(shape: Shape) -> list[Shape]:
    """Return a shape and the members of its unions, at any depth."""
    return _collect(shape, lambda member: member.members)


@lru_cache(maxsize=1024)
def list_all_models(shape: Shape) -> list[Model]:
    """Return every model that a shape mentions, at any depth."""

    def list_parts(part: Shape) -> list[Shape | None]:
        fields = part.model.fields.values() if part.model else ()
        return [*_list_contents(part), part.hooked, *fields]

    return [part.model for part in _collect(shape, list_parts) if part.model]


def list_item_shapes(count: int, shape: Shape) -> Sequence[Shape]:
    """Return the shape of each item. If a shape expects no collection, it applies to the items."""
    options = summarize(shape).options
    items = [option.item for option in options if option.item]
    tuples = [option.positions for option in options if option.positions]
    fitting = [positions for positions in tuples if len(positions) == count]
    if fitting:
        return [unite(*shapes, *items) for shapes in zip(*fitting, strict=True)]
    for positions in tuples:
        items += positions
    return [unite(*items) if items else shape] * count


@lru_cache(maxsize=4096)
def unite(*shapes: Shape) -> Shape:
    """Return the union of one or more shapes."""
    return shapes[0] if len(shapes) == 1 else Shape(members=[*shapes])


def _list_contents(shape: Shape) -> list[Shape | None]:
    return [*shape.members, shape.item, shape.value, *(shape.positions or ())]


def _collect(shape: Shape, list_parts: Callable[[Shape], Iterable[Shape | None]]) -> list[Shape]:
    found = [shape]
    for known in found:
        for part in list_parts(known):
            if part is not None and part not in found:
                found.append(part)
    return found
