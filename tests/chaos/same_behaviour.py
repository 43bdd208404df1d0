"""Check that the working tree's gateway and runs behave exactly as those of an earlier commit.

Both trees run their own copy of the seeded simulations, which transcripts.py records. The exit
status is 0 if all transcripts are identical, 1 if one differs, and 2 if they cannot be compared.
"""

# ruff: noqa: T201

import argparse
import itertools
import operator
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.chaos.transcripts import FINISHED

ROOT = Path(__file__).parents[2]
RECORDER = "tests/chaos/transcripts.py"
NEWER_FILES = ("tests/chaos/every_option.py", "tests/chaos/seeds.py")  # old commits lack these
SHOWN_COLUMNS = 300

IDENTICAL = 0
DIFFERENT = 1
NOT_COMPARED = 2


def export_commit(commit, tree):
    """Write a commit's source and tests to a new folder, with the working tree's recorder."""
    archive = subprocess.check_output(["git", "archive", commit, "src", "tests"], cwd=ROOT)
    tree.mkdir()
    subprocess.run(["tar", "-xf", "-"], input=archive, cwd=tree, check=True)
    shutil.copy(ROOT / RECORDER, tree / RECORDER)
    for name in NEWER_FILES:
        if not (tree / name).exists():
            print(f"{commit} has no {name}, and uses the working tree's.")
            shutil.copy(ROOT / name, tree / name)


def start_recording(tree, folder, seeds):
    command = [sys.executable, "-m", "tests.chaos.transcripts", folder, str(seeds)]
    search_path = os.pathsep.join([str(tree / "src"), str(tree)])
    environment = os.environ | {"PYTHONHASHSEED": "0", "PYTHONPATH": search_path}
    return subprocess.Popen(command, cwd=tree, env=environment)


def print_first_difference(name, old_lines, new_lines):
    pairs = itertools.zip_longest(old_lines, new_lines, fillvalue="(nothing)")
    for number, (old, new) in enumerate(pairs, 1):
        if old != new:
            matches = [*itertools.takewhile(bool, map(operator.eq, old, new, strict=False))]
            start = max(0, len(matches) - SHOWN_COLUMNS // 2)
            print(f"{name}, line {number}, from column {start + 1}:")
            print("  before:", old[start : start + SHOWN_COLUMNS])
            print("  after: ", new[start : start + SHOWN_COLUMNS])
            return


def compare(before, after):
    """Compare two folders of transcripts, and return the exit status."""
    paths = sorted(before.iterdir())
    lines = differing = unfinished = 0
    for path in paths:
        old_lines = path.read_text("utf-8").split("\n")
        new_lines = (after / path.name).read_text("utf-8").split("\n")
        lines += len(old_lines)
        if old_lines[-1] != FINISHED:
            unfinished += 1
        if old_lines != new_lines:
            differing += 1
            print_first_difference(path.stem, old_lines, new_lines)
    print(f"{differing} of {len(paths)} transcripts differ ({lines} lines).")
    if unfinished:
        print(f"{unfinished} simulations of the base did not finish, and prove nothing.")
    if differing:
        return DIFFERENT
    return NOT_COMPARED if unfinished or not paths else IDENTICAL


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("base", metavar="BASE", help="the commit to compare with")
    parser.add_argument("--seeds", type=int, default=40, help="per simulation (default: 40)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        base = Path(temporary, "base")
        before = Path(temporary, "before")
        after = Path(temporary, "after")
        try:
            export_commit(options.base, base)
        except subprocess.CalledProcessError:
            return NOT_COMPARED  # the command has printed the cause
        recorders = [
            start_recording(base, before, options.seeds),
            start_recording(ROOT, after, options.seeds),
        ]
        statuses = [recorder.wait() for recorder in recorders]
        return NOT_COMPARED if any(statuses) else compare(before, after)


if __name__ == "__main__":
    sys.exit(main())
