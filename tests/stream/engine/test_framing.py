import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.stream.engine.framing import framed, framed_each, unsent_from


@given(st.lists(st.integers(1, 50), min_size=1), st.data())
def test_unsent_from_splits_at_the_partial_piece(sizes, data):
    sent = data.draw(st.integers(0, sum(sizes) - 1))
    first, missing = unsent_from(sizes, sent)
    assert sum(sizes[:first]) - missing == sent
    assert 0 <= missing < (sizes[first - 1] if first else 1)


def test_unsent_from_raises_when_all_sent():
    with pytest.raises(ValueError, match="3 bytes cover all"):
        unsent_from([1, 2], 3)


@given(st.lists(st.binary(min_size=1).filter(lambda data: b"\n" not in data), max_size=5))
def test_each_of_several_frames_is_a_chunk(lines):
    frames = [b"data: " + line + b"\n\n" for line in lines]
    together = b"".join(frames)
    assert framed_each(together, chunked=False) == together
    each = b"".join([framed(frame, chunked=True) for frame in frames])
    assert framed_each(together, chunked=True) == each
