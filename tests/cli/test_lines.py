"""Output is split into lines of bounded length, however it is chunked."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.cli.publishing.lines import MAX_LINE_BYTES, Line, LineSplitter


def split(data, limit=MAX_LINE_BYTES):
    splitter = LineSplitter(limit)
    return splitter.feed(data) + splitter.close()


def test_lines_end_at_lf_or_crlf_only():
    assert split(b"one\ntwo\r\nthree\rstill three\n\n") == [
        Line("one"),
        Line("two"),
        Line("three\rstill three"),
        Line(""),
    ]


@given(st.lists(st.text("aé\r\n", max_size=4)))
def test_the_parts_of_a_progress_bar_add_up_to_its_line(chunks):
    splitter = LineSplitter()
    parts = []
    for chunk in chunks:
        parts += splitter.feed(chunk.encode()) + splitter.take_progress()
    parts += splitter.close()
    joined = "".join(part.text if part.partial else f"{part.text}\n" for part in parts)
    assert joined == "".join(f"{line.text}\n" for line in split("".join(chunks).encode()))


def test_only_a_line_with_a_cr_is_taken_before_its_end():
    splitter = LineSplitter()
    splitter.feed(b"\r10%\nName: ")
    assert splitter.take_progress() == []
    splitter.feed(b"\r20%\r")
    assert splitter.take_progress() == [Line("Name: \r20%", partial=True)]
    assert splitter.take_progress() == []


def test_close_flushes_unterminated_line_once():
    splitter = LineSplitter()
    assert splitter.feed(b"one\ntw") == [Line("one")]
    assert splitter.feed(b"o") == []
    assert splitter.close() == [Line("two")]
    assert splitter.close() == []


def test_a_line_of_exactly_the_limit_is_whole():
    assert split(b"x" * 8 + b"\n", limit=8) == [Line("x" * 8)]
    assert split(b"x" * 8, limit=8) == [Line("x" * 8)]


def test_long_line_is_split_into_partial_pieces():
    assert split(b"x" * 20 + b"\ny\n", limit=8) == [
        Line("x" * 8, partial=True),
        Line("x" * 8, partial=True),
        Line("x" * 4),
        Line("y"),
    ]


def test_partial_piece_is_emitted_before_line_end():
    splitter = LineSplitter(8)
    assert splitter.feed(b"x" * 9) == [Line("x" * 8, partial=True)]


@pytest.mark.parametrize("character", ["é", "€", "💥"])
def test_split_respects_utf8_boundaries(character):
    for shift in range(4):
        text = "x" * shift + character * 10
        pieces = split(text.encode() + b"\n", limit=8)
        assert "".join(piece.text for piece in pieces) == text
        assert all(len(piece.text.encode()) <= 8 for piece in pieces)
        assert [piece.partial for piece in pieces] == [True] * (len(pieces) - 1) + [False]


def test_endless_continuation_bytes_are_split():
    assert [len(piece.text) for piece in split(b"\x80" * 20, limit=8)] == [8, 8, 4]


output = st.lists(
    st.one_of(
        st.binary(max_size=12),
        st.sampled_from([b"\n", b"\r\n", b"\r", "é€💥".encode(), b"x" * 30]),
    ),
    max_size=12,
).map(b"".join)


@given(output, st.lists(st.integers(0, 200), max_size=8))
def test_result_is_independent_of_chunking(data, cuts):
    edges = sorted({0, len(data), *(cut for cut in cuts if cut < len(data))})
    splitter = LineSplitter(10)
    lines = []
    for start, end in itertools.pairwise(edges):
        lines += splitter.feed(data[start:end])
    assert lines + splitter.close() == split(data, limit=10)


@given(output)
def test_only_line_endings_are_removed(data):
    pieces = split(data, limit=10)
    text = "".join(piece.text + ("" if piece.partial else "\n") for piece in pieces)
    expected = data.decode("utf-8", "replace").replace("\r\n", "\n")
    if not data.endswith(b"\n"):
        text = text.removesuffix("\n")
    assert _squeezed(text) == _squeezed(expected)


def _squeezed(text):
    # How many U+FFFD stand for a broken character depends on where a piece ends.
    while "\ufffd\ufffd" in text:
        text = text.replace("\ufffd\ufffd", "\ufffd")
    return text


@pytest.mark.parametrize("encoding", [None, "utf-8", "utf-16-le", "utf-16-be"])
def test_only_a_leading_byte_order_mark_is_skipped(encoding):
    splitter = LineSplitter(encoding=encoding)
    data = "\ufeffone\ufeff\n".encode(encoding or "utf-8")
    lines = [line for byte in data for line in splitter.feed(bytes([byte]))]
    assert lines == [Line("one\ufeff")]


def test_output_that_ends_inside_a_byte_order_mark_is_not_dropped():
    assert split(b"\xef") == [Line("\ufffd")]
