import random
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.gateway.wire import cursor as module
from tidegate.gateway.wire.cursor import (
    MAX_SLOTS,
    CursorWriter,
    epoch_hash,
    make_slot,
    name_hash,
    parse_cursor,
)
from tidegate.gateway.wire.position import ALPHABET, make_position

HEAD = 7
SLOT = 24

names = st.text(
    "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789._~:@-", min_size=1, max_size=30
)
epochs = st.text("0123456789abcdef", min_size=1, max_size=32)
positions = st.just("") | st.builds(
    make_position, st.integers(1, 2**64 - 1), st.binary(min_size=4, max_size=4)
)
# What a stream holds: for each channel its epoch and position.
places = st.dictionaries(names, st.tuples(epochs, positions), min_size=1, max_size=12)


def slot_of(name, epoch, position):
    return make_slot(name_hash(name), epoch_hash(epoch), position)


def writer_of(held):
    return CursorWriter([slot_of(name, *place) for name, place in held.items()])


def slots_in(text):
    return [text[at : at + SLOT] for at in range(HEAD, len(text), SLOT)]


def random_slots(rng, count, prefix="room"):
    return [
        slot_of(
            f"{prefix}:{number}",
            f"epoch {number}",
            make_position(rng.randrange(1, 2**41), rng.randbytes(4)) if rng.random() < 0.95 else "",
        )
        for number in range(count)
    ]


# -- what a cursor says ------------------------------------------------------------------


@given(places)
def test_cursor_round_trips_positions(held):
    parsed = parse_cursor(writer_of(held).text())
    assert parsed.count == len(held)
    for name, (epoch, position) in held.items():
        assert (epoch_hash(epoch), position) in parsed.find(name)


@given(places, names)
def test_unknown_channel_has_no_slot(held, name):
    found = parse_cursor(writer_of(held).text()).find(name)
    assert len(found) == sum(name_hash(other) == name_hash(name) for other in held)


@given(places, st.randoms(use_true_random=False))
def test_slot_order_is_irrelevant(held, rng):
    text = writer_of(held).text()
    shuffled = list(held.items())
    rng.shuffle(shuffled)
    other = writer_of(dict(shuffled)).text()
    assert other[:HEAD] == text[:HEAD]
    parsed, same = parse_cursor(text), parse_cursor(other)
    assert {name: sorted(parsed.find(name)) for name in held} == {
        name: sorted(same.find(name)) for name in held
    }


@given(places, st.lists(st.tuples(st.integers(0, 11), epochs, positions), max_size=30))
def test_replace_slot_equals_a_new_writer(held, moves):
    writer = writer_of(held)
    order = list(held)
    for number, epoch, position in moves:
        index = number % len(order)
        writer.replace(index, slot_of(order[index], epoch, position))
        held[order[index]] = (epoch, position)
        assert writer.text() == writer_of(held).text()


def test_writers_with_shared_slots_are_independent():
    rng = random.Random(1)
    shared, moved, own = random_slots(rng, 3)
    first, second = CursorWriter([shared]), CursorWriter([own, shared])
    before = second.text()
    first.replace(0, moved)
    assert second.text() == before
    assert slots_in(first.text()) == [moved.text.decode()]


def test_colliding_channels_keep_both_slots():
    # Found by search: the hashes have 24 bits.
    first, second = colliding_names()
    assert name_hash(first) == name_hash(second)
    here, there = make_position(1, b"aaaa"), make_position(2, b"bbbb")
    parsed = parse_cursor(
        CursorWriter([slot_of(first, "x", here), slot_of(second, "y", there)]).text()
    )
    assert parsed.find(first) == parsed.find(second)
    assert sorted(parsed.find(first)) == sorted([(epoch_hash("x"), here), (epoch_hash("y"), there)])


def colliding_names():
    seen = {}
    for number in range(100_000):
        name = f"room:{number}"
        other = seen.setdefault(name_hash(name), name)
        if other != name:
            return other, name
    raise AssertionError("no two names with one hash")


@given(st.text(max_size=20))
def test_name_and_epoch_hashes_differ(text):
    for found in (name_hash(text), epoch_hash(text)):
        assert re.fullmatch(f"[{ALPHABET}]{{4}}", found)
    # Equal by chance only: once in 16 million.
    if name_hash(text) == epoch_hash(text):
        assert name_hash(text + "x") != epoch_hash(text + "x")


@pytest.mark.parametrize(
    ("name", "as_name", "as_epoch"),
    [("room:101", "kICo", "CNLX"), ("", "ohVf", "4Esc")],
)
def test_hashes_are_stable(name, as_name, as_epoch):
    assert name_hash(name) == as_name
    assert epoch_hash(name) == as_epoch


def test_cursor_format_is_stable():
    writer = CursorWriter(
        [slot_of("room:101", "e1", make_position(7, b"abcd")), slot_of("user:7", "e2", "")]
    )
    assert writer.text() == "1CO7XQ.kICoJ9Kh0000000000TXObD_LXN1bELx0000000000000000"


# -- its form ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("channels", "size"), [(1, 31), (3, 79), (5, 127), (20, 487), (100, 2407), (200, 4807)]
)
def test_cursor_sizes(channels, size):
    assert len(CursorWriter(random_slots(random.Random(channels), channels)).text()) == size


@given(places)
def test_cursor_alphabet_is_url_safe(held):
    assert re.fullmatch(f"[{ALPHABET}.]+", writer_of(held).text())
    assert "-" not in ALPHABET


@pytest.mark.parametrize("count", [0, MAX_SLOTS + 1])
def test_a_writer_takes_1_to_200_slots(count):
    with pytest.raises(ValueError, match=f"1 to 200 slots, not {count}"):
        CursorWriter(random_slots(random.Random(0), count))


def test_200_slots_are_read_and_201_are_not():
    slots = random_slots(random.Random(5), 201)
    assert parse_cursor(CursorWriter(slots[:200]).text()).count == 200
    assert parse_cursor(unchecked(slots)) is None


def unchecked(slots):
    """Return a cursor with a valid checksum, from slots that a writer would reject."""
    check = sum(slot.check for slot in slots) % module.PRIME
    return module.encode_cursor(check, b"".join(slot.text for slot in slots)).decode()


# -- what is refused ---------------------------------------------------------------------

ONE = CursorWriter(random_slots(random.Random(9), 1)).text()


def test_duplicate_slot_is_rejected():
    first, second = random_slots(random.Random(2), 2)
    assert parse_cursor(unchecked([first, second])).count == 2
    assert parse_cursor(unchecked([first, second, first])) is None


@pytest.mark.parametrize(
    "text",
    [
        None,
        b"",
        ONE.encode(),
        7,
        ["1"],
        object(),
        "",
        "1",
        ".",
        "1.",
        module.encode_cursor(0, b"").decode(),
        ONE[:HEAD],
        ONE[:-1],
        ONE + "0",
        ONE + "\n",
        " " + ONE,
        "2" + ONE[1:],
        ONE.replace(".", "-"),
        ONE.replace(".", "\0"),
        ONE[:-1] + "\u0661",
        ONE[:-1] + "\ud800",
        ONE[:-1] + "\u017f",  # becomes an s where case is ignored
        "\u0661" + ONE[1:],
        "5",
        "e1-5",
        "0" * 10_000_000,
        ONE * 1000,
        "1AAAAA." + "0" * SLOT * 200,
    ],
    ids=lambda value: ascii(value)[:40] if isinstance(value, str) else type(value).__name__,
)
def test_malformed_cursor_is_rejected(text):
    assert parse_cursor(text) is None


@given(st.text() | st.text(ALPHABET + ".", max_size=200) | st.binary() | st.integers())
def test_parsing_never_raises(text):
    assert parse_cursor(text) is None


# -- damage ------------------------------------------------------------------------------


def substitute(rng, text, other):
    for _ in range(rng.choice((1, 1, 1, 2, 3, 8))):
        at = rng.randrange(len(text))
        text = text[:at] + rng.choice(ALPHABET) + text[at + 1 :]
    return text


def delete(rng, text, other):
    at, length = rng.randrange(len(text)), rng.choice((1, 1, 2, 4, 8, 16, SLOT, SLOT))
    return text[:at] + text[at + length :]


def insert(rng, text, other):
    at, length = rng.randrange(len(text) + 1), rng.choice((1, 2, 4, 16, SLOT, SLOT))
    return text[:at] + "".join(rng.choices(ALPHABET, k=length)) + text[at:]


def truncate(rng, text, other):
    return text[: rng.randrange(len(text))]


def cut_slots_off(rng, text, other):
    return text[: HEAD + SLOT * rng.randrange(len(text) // SLOT + 1)]


def swap(rng, text, other):
    at, to = sorted((rng.randrange(len(text)), rng.randrange(len(text))))
    return text[:at] + text[to] + text[at + 1 : to] + text[at] + text[to + 1 :] if at < to else text


def exchange(rng, text, start, end):
    """Swap the same range of characters between two slots."""
    slots = slots_in(text)
    if len(slots) < 2:
        return text
    first_index, second_index = rng.sample(range(len(slots)), 2)
    a, b = slots[first_index], slots[second_index]
    slots[first_index] = a[:start] + b[start:end] + a[end:]
    slots[second_index] = b[:start] + a[start:end] + b[end:]
    return text[:HEAD] + "".join(slots)


def exchange_characters(rng, text, other):
    # What a sum of plain CRCs does not notice, once in some ten thousand times.
    at = rng.randrange(SLOT)
    return exchange(rng, text, at, at + 1)


def exchange_fields(rng, text, other):
    return exchange(rng, text, *rng.choice(((0, 4), (4, 8), (0, 8), (8, 24), (8, 19), (19, 24))))


def splice(rng, text, other):
    at = rng.randrange(min(len(text), len(other)))
    return text[:at] + other[at:]


def splice_at_slots(rng, text, other):
    """Join a cursor's head and some of its slots with slots of another."""
    theirs = rng.sample(slots_in(other), rng.randrange(1, len(slots_in(other)) + 1))
    ours = slots_in(text)[: rng.randrange(len(slots_in(text)) + 1)]
    return text[:HEAD] + "".join(ours + theirs)


def drop_slot(rng, text, other):
    at = HEAD + SLOT * rng.randrange(len(text) // SLOT)
    return text[:at] + text[at + SLOT :]


def double_slot(rng, text, other):
    slots = slots_in(text)
    slots.insert(rng.randrange(len(slots) + 1), rng.choice(slots))
    return text[:HEAD] + "".join(slots)


def foreign_slot(rng, text, other):
    slots = slots_in(text)
    slots[rng.randrange(len(slots))] = rng.choice(slots_in(other))
    return text[:HEAD] + "".join(slots)


def change_case(rng, text, other):
    way = rng.choice((str.upper, str.lower, str.swapcase))
    start = rng.choice((0, rng.randrange(len(text))))
    end = rng.choice((len(text), start + 1))
    return text[:start] + way(text[start:end]) + text[end:]


def rotate(rng, text, other):
    at = rng.randrange(len(text))
    return text[at:] + text[:at]


DAMAGES = (
    substitute,
    delete,
    insert,
    truncate,
    cut_slots_off,
    swap,
    exchange_characters,
    exchange_fields,
    splice,
    splice_at_slots,
    drop_slot,
    double_slot,
    foreign_slot,
    change_case,
    rotate,
)


def damaged(rng, count, pool):
    """Yield each cursor, its corrupted form, and the other cursor that was mixed into it."""
    for _ in range(count // len(DAMAGES) + 1):
        text, other = rng.sample(pool, 2)
        for damage in DAMAGES:
            yield text, other, damage(rng, text, other)


def pool_of(rng):
    """Return cursors of the same channels at several times, and of other channels."""
    return [
        CursorWriter(random_slots(rng, count, prefix)).text()
        for count in (1, 2, 2, 3, 3, 4, 5)
        for prefix in ("room", "room", "user")
    ]


def test_any_changed_character_invalidates_cursor():
    text = CursorWriter(random_slots(random.Random(4), 3)).text()
    changed = [
        text[:at] + other + text[at + 1 :]
        for at, character in enumerate(text)
        for other in ALPHABET + ".-"
        if other != character
    ]
    assert parse_cursor(text) is not None
    assert [cursor for cursor in changed if parse_cursor(cursor) is not None] == []


@pytest.mark.parametrize("cases", [10_000, pytest.param(1_000_000, marks=pytest.mark.long)])
@pytest.mark.timeout(300)
def test_a_damaged_cursor_never_parses_as_another(cases):
    rng = random.Random(20260101)
    passed = []
    for _ in range(10):
        for text, other, result in damaged(rng, cases // 10, pool_of(rng)):
            if parse_cursor(result) is None:
                continue
            # Unharmed, or its slots in another order: the same cursor.
            if sorted(slots_in(result)) not in (sorted(slots_in(text)), sorted(slots_in(other))):
                passed.append((text, result))
    assert passed == []
