"""Variants of the values that an application passes."""


def freeze(value):
    """Return a copy in which each dict is a frozendict."""
    if type(value) is dict:
        return frozendict({key: freeze(item) for key, item in value.items()})
    return list(map(freeze, value)) if type(value) is list else value
