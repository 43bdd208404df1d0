"""Parallel test processes never get the same port."""

import subprocess
import sys

from tests.support.manual import ROOT
from tests.support.ports import free_port

TAKE = "from tests.support.ports import free_port; print(*(free_port() for _ in range(500)))"


def test_an_unbound_port_is_not_given_out_again():
    ours = [free_port() for _ in range(500)]
    theirs = subprocess.check_output([sys.executable, "-c", TAKE], cwd=ROOT, timeout=60).split()
    assert len({*ours, *map(int, theirs)}) == 1000
