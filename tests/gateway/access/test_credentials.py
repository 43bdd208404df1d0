import pytest

from tidegate.gateway.access.credentials import bearer_of, cookie_of, ticket_of


def scope(query=b"", **headers):
    return {
        "query_string": query,
        "headers": [(name.encode(), value) for name, value in headers.items()],
    }


@pytest.mark.parametrize(
    ("header", "bearer"),
    [
        (b"Bearer abc", "abc"),
        (b"bEARER   abc ", "abc"),
        (b"Bearer", None),
        (b"Bearer a b", None),
        (b"Basic abc", None),
        (b"", None),
    ],
)
def test_bearer_token_is_parsed_from_header(header, bearer):
    assert bearer_of(scope(authorization=header)) == bearer


def test_missing_headers_yield_no_credentials():
    assert bearer_of(scope()) is None
    assert cookie_of(scope(), "t") is None


@pytest.mark.parametrize(
    ("query", "ticket"),
    [
        (b"ticket=a.b", "a.b"),
        (b"channel=a&ticket=a.b&x=1", "a.b"),
        (b"ticket=", ""),
        (b"ticket=a&ticket=b", "a"),
        (b"noticket=a", None),
        (b"channel=ticket", None),
        (b"", None),
        (b"ticket=\xff", "ÿ"),
    ],
)
def test_ticket_is_parsed_from_query(query, ticket):
    assert ticket_of(scope(query)) == ticket


@pytest.mark.parametrize(
    ("header", "cookie"),
    [
        (b"t=abc", "abc"),
        (b'a=b; t=abc; odd{}=; c="d"', "abc"),
        (b"t=; t=abc", "abc"),
        (b"tt=abc; =; t", None),
    ],
)
def test_cookie_is_parsed_from_header(header, cookie):
    assert cookie_of(scope(cookie=header), "t") == cookie


def test_cookies_may_come_in_several_headers():
    headers = [(b"cookie", b"a=b"), (b"host", b"h"), (b"cookie", b"t=abc")]
    assert cookie_of({"headers": headers}, "t") == "abc"
