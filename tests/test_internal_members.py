"""A new internal member of a public class takes an underscore, instead of being hidden."""

import hashlib
from pathlib import Path

from scripts.reference.internal import INTERNAL_MEMBERS

# INTERNAL_MEMBERS as release 0.9.0 shipped it. A later release may only shorten that list, so the
# file needs no update. The digest fails a change that adds a name to both lists.
RELEASED = Path(__file__).with_name("internal_members_0.9.0.txt").read_text("utf-8").split()
RELEASED_SHA256 = "8f5c2da93adc69182ae0f411e3d8f50b9387dd12ffef09746ed288ec70cd980c"


def qualify(members):
    return {f"{owner}.{name}" for owner, names in members.items() for name in names.split()}


def test_the_list_of_the_release_is_unchanged():
    digest = hashlib.sha256(" ".join(RELEASED).encode()).hexdigest()
    assert digest == RELEASED_SHA256, "restore the file, and start new names with an underscore"


def test_the_api_reference_hides_only_released_members():
    hidden = qualify(INTERNAL_MEMBERS)
    assert hidden - set(RELEASED) == set(), "start these names with an underscore"
