"""A new internal member of a public class takes an underscore, instead of being hidden."""

from pathlib import Path

from scripts.reference.internal import INTERNAL_MEMBERS

# The hidden members. Add a name only if a release has shipped it without an underscore.
RELEASED = Path(__file__).with_name("internal_members.txt").read_text("utf-8").split()


def qualify(members):
    return {f"{owner}.{name}" for owner, names in members.items() for name in names.split()}


def test_the_api_reference_hides_only_released_members():
    hidden = qualify(INTERNAL_MEMBERS)
    assert hidden - set(RELEASED) == set(), "start these names with an underscore"
