import string

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from tidegate.errors import InvalidConfig
from tidegate.events.model.patterns import Pattern, is_pattern


def matches(pattern, text):
    """A slow and simple reference matcher for valid patterns."""
    if not pattern:
        return not text
    if pattern[0] == "*":
        return any(matches(pattern[1:], text[at:]) for at in range(len(text) + 1))
    if not text:
        return False
    if pattern[0] == "?":
        return matches(pattern[1:], text[1:])
    if pattern[0] != "[":
        return text[0] == pattern[0] and matches(pattern[1:], text[1:])
    inside, _, rest = pattern[1:].partition("]")
    negated, inside = inside[0] == "^", inside.lstrip("^")
    if len(inside) == 3 and inside[1] == "-":
        found = inside[0] <= text[0] <= inside[2]
    else:
        found = text[0] in inside
    return found is not negated and matches(rest, text[1:])


globs = st.lists(
    st.sampled_from(["a", "b", "c", ".", "*", "?", "[ab]", "[^a]", "[a-b]", "[^b-c]"]),
    min_size=1,
    max_size=7,
).map("".join)
types = st.text("abc.", min_size=1, max_size=7)


@given(globs, types)
def test_pattern_agrees_with_reference_matcher(glob, event_type):
    assert Pattern(glob).matches(event_type) is matches(glob, event_type)


@pytest.mark.parametrize(
    ("glob", "yes", "no"),
    [
        ("user.*", ["user.created", "user.a.b", "user."], ["user", "users.a", "auser.b"]),
        ("*", ["a", "a.b"], []),
        ("user.?", ["user.a"], ["user.", "user.ab"]),
        ("USER.*", ["USER.a"], ["user.a"]),
        ("v[0-9]", ["v0", "v9"], ["va", "v"]),
        ("[^x]", ["a"], ["x", "ab"]),
        ("[!x]", ["x"], ["a"]),
        (r"[a\-]", ["a", "-"], ["b"]),
        (r"a\.b", ["a.b"], ["aab"]),
        (r"[\]a]", ["a"], ["]"]),
        ("user.created", ["user.created"], ["user.created\n", "userxcreated"]),
    ],
)
def test_pattern_examples(glob, yes, no):
    found = {event_type for event_type in [*yes, *no] if Pattern(glob).matches(event_type)}
    assert found == set(yes)


@pytest.mark.parametrize(
    "glob",
    ["", "[", "[a", "[]", "[^]", "[]a]", "[-a]", "[a-]", "[a-", "[a--]", "a\\", "[\\", "a b", "é*"],
)
def test_a_malformed_pattern_is_refused(glob):
    with pytest.raises(InvalidConfig, match="pattern"):
        Pattern(glob)


@pytest.mark.parametrize("glob", ["[z-a]", "[^a-zA-Z0-9._-]", "[ ]", "[/]x"])
def test_a_pattern_that_nothing_can_match_is_refused(glob):
    with pytest.raises(InvalidConfig):
        Pattern(glob)


def test_matching_avoids_exponential_backtracking():
    assert not Pattern("*a" * 50 + "b").matches("a" * 115)


def test_a_pattern_that_is_longer_than_any_type_is_refused():
    Pattern("tidegate-dlq." + "a" * 115 + "*")
    for glob in ("?" * 116, "*".join("a" * 116), "tidegate-dlq." + "a" * 116):
        with pytest.raises(InvalidConfig, match="matches no event type"):
            Pattern(glob)


@given(st.text("ab*?[]^-\\", max_size=12))
def test_arbitrary_text_raises_only_invalid_config(text):
    try:
        pattern = Pattern(text)
    except InvalidConfig:
        return
    assert pattern.matches("ab") in (True, False)


def test_is_pattern_detects_wildcards():
    assert not is_pattern(string.ascii_letters + "._-")
    assert all(is_pattern(f"user{char}") for char in "*?[\\")


# -- events that were given up -----------------------------------------------------------


def test_dead_letters_need_an_explicit_prefix():
    for glob in ("*", "t*", "?idegate-dlq.*", "*.user.created", "tidegate-dlq*"):
        assert not Pattern(glob).matches("tidegate-dlq.user.created"), glob
    assert Pattern("tidegate-dlq.user.*").matches("tidegate-dlq.user.created")
    assert Pattern("*").matches("tidegate-dlq")


def test_without_dlq_strips_the_prefix():
    plain = Pattern("tidegate-dlq.user.*").without_dlq()
    assert plain.matches("user.created")
    assert not plain.matches("order.paid")
    other = Pattern("user.*")
    assert other.without_dlq() is other


# -- two patterns ------------------------------------------------------------------------


@given(globs, globs, types)
def test_covers_implies_matching(glob, other, event_type):
    wide, narrow = Pattern(glob), Pattern(other)
    assume(narrow.matches(event_type))
    assert wide.matches(event_type) or not wide.covers(narrow)


@given(globs, globs, types)
def test_patterns_that_match_the_same_type_overlap(glob, other, event_type):
    mine, theirs = Pattern(glob), Pattern(other)
    both = mine.matches(event_type) and theirs.matches(event_type)
    assert mine.overlaps(theirs) or not both
    assert mine.overlaps(theirs) is theirs.overlaps(mine)


@pytest.mark.parametrize(
    ("wide", "narrow"),
    [
        ("*", "a"),
        ("*", "?"),
        ("user.*", "user.created"),
        ("user.*", "user.*"),
        ("user.*", "user.*.*"),
        ("*a*", "xa?"),
        ("[a-c]", "[ab]"),
        ("?", "[ab]"),
        ("tidegate-dlq.*", "tidegate-dlq.a"),
    ],
)
def test_covering_patterns(wide, narrow):
    assert Pattern(wide).covers(Pattern(narrow))
    assert Pattern(wide).overlaps(Pattern(narrow))


@pytest.mark.parametrize(
    ("glob", "other"),
    [("a*", "b*"), ("a", "aa"), ("?", "??"), ("[ab]", "c"), ("*", "tidegate-dlq.*")],
)
def test_disjoint_patterns(glob, other):
    for mine, theirs in ((glob, other), (other, glob)):
        assert not Pattern(mine).covers(Pattern(theirs))
        assert not Pattern(mine).overlaps(Pattern(theirs))


@pytest.mark.slow
@pytest.mark.parametrize("sign", ["?", "a", "[ab]", "[^x]"])
def test_longest_patterns_compare_quickly(sign):
    longest = [Pattern("*" + "*".join(sign * size)) for size in range(100, 115)]
    for long_pattern in longest:
        for other in longest:
            assert long_pattern.covers(other) is (len(long_pattern.text) <= len(other.text))
            assert long_pattern.overlaps(other)


def test_a_narrow_pattern_does_not_cover_a_wide_one():
    assert not Pattern("user.*").covers(Pattern("*"))
    assert not Pattern("?*").covers(Pattern("*"))


def test_a_pattern_shows_its_text():
    assert repr(Pattern("user.*")) == "Pattern('user.*')"
