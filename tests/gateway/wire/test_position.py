import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.gateway.wire.position import (
    ALPHABET,
    LENGTH,
    NONE,
    ZERO,
    is_position,
    make_position,
    next_number,
    number_of,
    pack,
    unpack,
)

numbers = st.integers(1, 2**64 - 1)
random_parts = st.binary(min_size=4, max_size=4)
raws = st.integers(0, 8).flatmap(lambda n: st.binary(min_size=3 * n, max_size=3 * n))
positions = st.builds(make_position, numbers, random_parts)


def test_the_alphabet_is_sorted_and_needs_no_escape():
    assert len(ALPHABET) == 64
    assert list(ALPHABET) == sorted(set(ALPHABET))
    assert ALPHABET.isascii()
    assert not set(ALPHABET) & set("-.%/+= \"'\\")


@given(raws)
def test_pack_round_trips(raw):
    text = pack(raw)
    assert len(text) == len(raw) // 3 * 4
    assert set(text) <= set(ALPHABET)
    assert unpack(text) == raw


@given(st.lists(st.binary(min_size=12, max_size=12), min_size=2, max_size=5))
def test_pack_preserves_sort_order(many):
    assert sorted(map(pack, many)) == list(map(pack, sorted(many)))


@given(numbers, random_parts)
def test_position_round_trips_its_number(number, part):
    position = make_position(number, part)
    assert len(position) == LENGTH
    assert number_of(position) == number
    assert is_position(position)
    assert NONE < ZERO < position
    assert unpack(position)[8:] == part


@given(numbers, random_parts, numbers, random_parts)
def test_positions_sort_by_number(first_number, a, other, b):
    if first_number != other:
        assert (make_position(first_number, a) < make_position(other, b)) == (first_number < other)


@pytest.mark.parametrize("number", [0, -1, 2**64])
def test_out_of_range_number_raises(number):
    with pytest.raises(ValueError, match="a position takes"):
        make_position(number, b"abcd")


@pytest.mark.parametrize("part", [b"", b"abc", b"abcde"])
def test_wrong_random_part_length_raises(part):
    with pytest.raises(ValueError, match="a position takes"):
        make_position(1, part)


def test_empty_position_has_number_zero():
    assert number_of(NONE) == number_of(ZERO) == 0


@given(st.integers(0, 2**63), st.integers(-(2**40), 2**63))
def test_next_number_follows_clock_or_increments(last, now_ms):
    number = next_number(last, now_ms)
    assert number > last
    assert number >= now_ms
    assert number in (last + 1, now_ms)


@given(st.text(max_size=20) | st.text(ALPHABET, min_size=15, max_size=17))
def test_is_position_matches_the_grammar(text):
    right = text == NONE or (len(text) == LENGTH and set(text) <= set(ALPHABET) and text != ZERO)
    assert is_position(text) == right


@pytest.mark.parametrize(
    "other", [None, 1, b"", ZERO, "A" * 16 + "\n", "A" * 15 + "-", "A" * 15 + "ä", "A" * 15 + "٣"]
)
def test_invalid_positions(other):
    assert not is_position(other)


@given(positions)
def test_wrong_length_position_is_invalid(position):
    assert not is_position(position[1:])
    assert not is_position(position + "0")
