"""Separating the options of ``tidegate pipe`` from those of the command that it runs."""

import pytest

from tidegate.cli.commands.pipe import options_first


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ("s/a ls -l /x", "-- s/a ls -l /x"),
        ("s/a -- ls -l /x", "-- s/a ls -l /x"),
        ("-q s/a ls -q", "-q -- s/a ls -q"),
        ("s/a -q --url U ls --url V", "-q --url U -- s/a ls --url V"),
        ("s/a --url=U -- ls -- x", "--url=U -- s/a ls -- x"),
        ("s/a grep -- -x", "-- s/a grep -- -x"),
        ("-- s/a ls", "-- s/a ls"),
        ("--help", "--help"),
        ("s/a --url", "--url -- s/a"),
        ("s/a --frob", "--frob -- s/a"),
        ("", ""),
    ],
)
def test_words_after_target_belong_to_command(written, read):
    assert options_first(written.split(), {"--url"}) == read.split()
