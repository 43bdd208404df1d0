"""Run the fuzz targets on inputs from Hypothesis, which needs no fuzzer."""

import runpy
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.fuzz.targets import TARGETS

# Random bytes rarely get past a parser's first check, so most edits insert a part of its syntax.
SYNTAX = [
    *(bytes([byte]) for byte in b'\0\t\n\r "\\,:;[]{}-.09e\xff'),
    *(b"\r\n", b"\xef\xbb\xbf", rb"\ud83d", b"null", b"1e999", b"data:", b"Content-Length: 1\r\n"),
]


@st.composite
def mutate(draw, examples):
    """Replace a few short slices of an example."""
    data = bytearray(draw(st.sampled_from(examples)))
    for _ in range(draw(st.integers(1, 3))):
        start = draw(st.integers(0, len(data)))
        end = start + draw(st.integers(0, 4))
        data[start:end] = draw(st.sampled_from(SYNTAX) | st.binary(max_size=4))
    return bytes(data)


@pytest.mark.parametrize("name", TARGETS)
def test_target_accepts_its_corpus(name):
    target, examples = TARGETS[name]
    for example in examples:
        target(example)


@pytest.mark.parametrize("name", TARGETS)
@given(data=st.data())
def test_target_holds_for_generated_input(name, data):
    target, examples = TARGETS[name]
    target(data.draw(mutate(examples)))
    target(data.draw(st.binary()))


def test_fuzzer_stops_without_atheris(monkeypatch):
    monkeypatch.setitem(sys.modules, "atheris", None)
    with pytest.raises(SystemExit, match="needs Atheris"):
        runpy.run_module("tests.fuzz", run_name="__main__")
