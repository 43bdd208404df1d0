"""Stores a hook on an application, and keeps it out of that application's copies."""

from __future__ import annotations

from typing import Any


def set_hook_attribute(app: Any, name: str, value: object) -> None:
    """Set an attribute that `copy.copy` does not pass on.

    A hook is bound to its application. In a copy it would run the original's middleware, and so
    skip a login that only the copy has.
    """
    former = {name: vars(app)[name]} if name in vars(app) else {}
    get_state = app.__getstate__

    def remove_hook(state: object) -> object:
        if not isinstance(state, dict):  # a subclass has its own format
            return state
        state = {key: item for key, item in state.items() if key != "__getstate__"}
        if state.get(name) is value:  # otherwise the application has replaced or wrapped it
            del state[name]
            state.update(former)
        return state

    def get_state_without_hook() -> object:
        match get_state():
            case tuple((attributes, slots)):  # the format of a class with `__slots__`
                return remove_hook(attributes), slots
            case state:
                return remove_hook(state)

    setattr(app, name, value)
    app.__getstate__ = get_state_without_hook  # `copy` looks this up on the instance
