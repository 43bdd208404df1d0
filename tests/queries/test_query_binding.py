"""`bind(function, ...)` runs what it is given."""

import functools

import pytest
import wrapt

from tests.queries import query_models
from tests.queries.query_models import ANN, ROW, drop, hide_secret
from tidegate import Live, bind
from tidegate.errors import ConfigError

site = query_models.site


def declare():
    @Live.query("user:{key}")
    def read(key):
        return ROW

    return read


@wrapt.decorator
def trace(wrapped, _instance, args, kwargs):
    return wrapped(*args, **kwargs)


def copy_attributes(query):
    def call(key):
        return drop("secret")(query)(key)

    vars(call).update(vars(query))
    return call


@pytest.mark.slow
@pytest.mark.parametrize("decorate", [drop("secret"), hide_secret, copy_attributes])
def test_a_decorator_applies_under_any_name(site, decorate):
    queries = {"all": declare()}
    queries["public"] = decorate(queries["all"])
    assert site.send(bind(queries["all"], 1)) == ROW
    assert site.send(bind(queries["public"], 1)) == ANN


def test_equal_arguments_share_a_result():
    query = declare()
    public = drop("secret")(query)
    assert bind(query, 1) == bind(query, key=1)
    assert bind(public, 1) == bind(public, key=1) != bind(query, 1)


def test_a_query_has_no_method_that_could_skip_a_proxy():
    assert not hasattr(hide_secret(declare()), "bind")


def test_two_proxies_of_one_query_share_no_result():
    query = declare()
    public = hide_secret(query)
    traced = trace(query)
    assert public == traced
    assert bind(public, 1) == bind(public, 1) != bind(traced, 1)


def test_only_an_outermost_cache_is_skipped():
    query = declare()
    cached = functools.cache(query)
    assert bind(cached, 1) == bind(query, 1)
    assert bind(drop("secret")(cached), 1).call() == ANN
    assert bind(hide_secret(cached), 1).call() == ANN


def test_a_parameter_can_be_named_function():
    query = Live.query("job:{function}")(lambda function: function)
    assert bind(query, function="mail").call() == "mail"


def test_a_non_query_is_refused():
    query = declare()
    for given in [lambda key: query(key), query(1), functools.partial(query)]:  # noqa: PLW0108
        with pytest.raises(ConfigError, match="which is not a query"):
            bind(given, 1)


def test_a_method_is_refused_unless_it_is_static():
    class Reports:
        @staticmethod
        @Live.query("user:{key}")
        def read_shared(key):
            return key

        @Live.query("user:{key}")
        def read(self, key):
            return key

    assert bind(Reports().read_shared, 1).call() == 1
    with pytest.raises(ConfigError, match="cannot share its instance"):
        bind(Reports().read, 1)


@pytest.mark.slow
def test_a_decorator_above_a_cache_is_not_taken_for_one():
    def cached(function):
        """Like that of cachetools, which sets attributes on a plain function."""

        def read_cache(key):
            return {"name": "outdated"}

        read_cache.cache_info = None
        read_cache.cache_clear = lambda: None
        return functools.update_wrapper(read_cache, function)

    def redact(function):
        @functools.wraps(function)
        def remove_email(key):
            return {"name": function(key)["name"]}

        return remove_email

    def read_user(key):
        return {"name": "Ann", "email": "ann@example.com"}

    query = Live.query("user:{key}")
    assert bind(cached(query(read_user)), 1).call()["name"] == "Ann"
    assert "email" not in bind(redact(cached(query(read_user))), 1).call()
