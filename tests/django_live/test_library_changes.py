"""A change in how Django saves and deletes is refused or reported. A tracer's wrapper is not."""

import functools

import pytest
import wrapt
from django.db.models import Model, QuerySet
from django.db.models.sql.compiler import SQLInsertCompiler

from tidegate._internal.private_names import warn_about_private_name
from tidegate.capture.django.internals import check_internals
from tidegate.errors import ConfigError

CALLS = [
    (Model, "save_base", "_save_table"),
    (Model, "delete", "Collector"),
    (QuerySet, "delete", "Collector"),
    (SQLInsertCompiler, "as_sql", "assemble_as_sql"),
]
check = check_internals.__wrapped__  # without its cache


@pytest.fixture(autouse=True)
def repeat_warnings():
    warn_about_private_name.cache_clear()


def wrap_plainly(method):
    def wrapper(*args, **options):
        return method(*args, **options)

    return wrapper


def wrap_with_functools(method):
    return functools.wraps(method)(wrap_plainly(method))


def wrap_with_wrapt(method):
    return wrapt.FunctionWrapper(method, lambda call, _, args, options: call(*args, **options))


@pytest.mark.parametrize("wrap", [lambda x: x, wrap_plainly, wrap_with_functools, wrap_with_wrapt])
def test_wrapped_methods_are_accepted(wrap, monkeypatch, caplog):
    for owner, name, _ in [*CALLS, (Model, "_save_table", None)]:
        monkeypatch.setattr(owner, name, wrap(getattr(owner, name)))
    check()
    assert not caplog.messages


@pytest.mark.parametrize(("owner", "name", "used"), CALLS)
def test_a_call_that_is_gone_is_reported(owner, name, used, monkeypatch, caplog):
    method = getattr(owner, name)
    names = tuple("renamed" if found == used else found for found in method.__code__.co_names)
    monkeypatch.setattr(method, "__code__", method.__code__.replace(co_names=names))
    check()
    (warning,) = caplog.messages
    assert f"no longer uses {used} in {owner.__name__}.{name}" in warning


def test_moved_arguments_of_a_save_are_refused(monkeypatch):
    code = Model._save_table.__code__
    self, raw, cls, *others = code.co_varnames
    swapped = code.replace(co_varnames=(self, cls, raw, *others))
    monkeypatch.setattr(Model._save_table, "__code__", swapped)
    with pytest.raises(ConfigError, match="the same arguments for _save_table"):
        check()
