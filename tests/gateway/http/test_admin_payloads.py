import pytest
from starlette.datastructures import QueryParams

from tidegate.gateway.http.admin_payloads import parse_revocation, parse_streams_query
from tidegate.stream.requests import BadInput


def test_streams_query_defaults_and_paging():
    assert parse_streams_query(QueryParams("")) == ("", 100)
    assert parse_streams_query(QueryParams("after=ab&limit=7")) == ("ab", 7)


@pytest.mark.parametrize("query", ["limit=0", "limit=x", "limit=99999", "after=a&after=b"])
def test_invalid_streams_query_is_rejected(query):
    with pytest.raises(BadInput):
        parse_streams_query(QueryParams(query))


def test_revocation_body_names_token_or_user():
    assert parse_revocation(b'{"tokenId":"t","until":5}').until == 5
    assert parse_revocation(b'{"user":"u"}').user == "u"


@pytest.mark.parametrize(
    ("body", "code"),
    [
        (b"{}", "invalid_body"),
        (b'{"tokenId":"t","user":"u"}', "invalid_body"),
        (b'{"tokenId":""}', "invalid_body"),
        (b'{"user":7}', "invalid_body"),
        (b'{"user":"u","more":1}', "invalid_body"),
        (b"{", "invalid_json"),
    ],
)
def test_invalid_revocation_body_is_rejected(body, code):
    with pytest.raises(BadInput) as refused:
        parse_revocation(body)
    assert refused.value.code == code
