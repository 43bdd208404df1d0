"""The options of a channel stream other than its URL and its cursor."""

from urllib.parse import parse_qsl

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.client.target import Selection, checked_channel
from tidegate.errors import InvalidChannelName
from tidegate.gateway.names import is_channel_name

names = st.text("AZaz09._~:@-", min_size=1, max_size=200).filter(is_channel_name)


@given(st.one_of(names, st.text(max_size=5), st.none(), st.integers()))
def test_channel_name_rules_match_the_gateway(name):
    if is_channel_name(name):
        assert checked_channel(name) == name
    else:
        with pytest.raises(InvalidChannelName, match="invalid channel name"):
            checked_channel(name)


@pytest.mark.parametrize("name", ["", ".", "..", "a b", "a/b", "a\n", "é", "x" * 201])
def test_invalid_channel_name_raises_value_error(name):
    with pytest.raises(ValueError, match="invalid channel name"):
        Selection.given(["ok", name])


def test_duplicate_channels_are_merged_in_order():
    assert Selection.given(iter(["b", "a", "b"])).channels == ("b", "a")


@pytest.mark.parametrize("channels", ["room:1", 5])
def test_channels_are_a_list(channels):
    with pytest.raises(TypeError, match="channels must be a list of names"):
        Selection.given(channels)


def test_empty_channel_list_is_rejected():
    with pytest.raises(ValueError, match="at least one channel"):
        Selection.given([])
    assert not Selection.given(None).has_options


@pytest.mark.parametrize("tail", [True, "5", 1.0])
def test_tail_must_be_an_integer(tail):
    with pytest.raises(TypeError, match="tail must be an int"):
        Selection.given(["a"], tail=tail)


def test_negative_or_conflicting_tail_is_rejected():
    with pytest.raises(ValueError, match="tail must be 0 or more"):
        Selection.given(["a"], tail=-1)
    with pytest.raises(ValueError, match="not both"):
        Selection.given(["a"], tail=1, from_beginning=True)


@pytest.mark.parametrize("tags", ["k:v", [("k", "v")], {"k": 1}, {1: "v"}])
def test_tags_must_map_strings_to_strings(tags):
    with pytest.raises(TypeError, match="tags must be a mapping"):
        Selection.given(["a"], tags)


@pytest.mark.parametrize("key", ["", "a:b"])
def test_invalid_tag_name_is_rejected(key):
    with pytest.raises(ValueError, match="a tag name"):
        Selection.given(["a"], {key: "v"})


@pytest.mark.parametrize("tags", [{"k": "\udcff"}, {"\ud800": "v"}])
def test_tag_with_lone_surrogate_is_rejected(tags):
    with pytest.raises(ValueError, match="a lone surrogate"):
        Selection.given(["a"], tags)


def test_query_and_body_are_equivalent():
    asked = Selection.given(["room:1", "b"], {"k": "v w"}, tail=5)
    query = "&".join(f"{name}={value}" for name, value in asked.query())
    assert query == "channel=room:1&channel=b&tail=5&tags=k:v%20w"
    assert asked.body() == {"channels": ["room:1", "b"], "tail": 5, "tags": {"k": "v w"}}
    asked = Selection.given(["a"], from_beginning=True)
    assert asked.query() == [("channel", "a"), ("from", "beginning")]
    assert asked.body() == {"channels": ["a"], "from": "beginning"}


@given(
    st.lists(names, min_size=1, max_size=5),
    st.dictionaries(st.text("ab& =%+#é", min_size=1), st.text("ab:& =%+#é", min_size=1)),
)
def test_selection_round_trips_through_the_query(channels, tags):
    asked = Selection.given(channels, tags)
    query = "&".join(f"{name}={value}" for name, value in asked.query())
    pairs = parse_qsl(query, keep_blank_values=True, strict_parsing=True)
    assert [value for name, value in pairs if name == "channel"] == list(asked.channels)
    told = [value.partition(":") for name, value in pairs if name == "tags"]
    assert {key: value for key, _, value in told} == tags
