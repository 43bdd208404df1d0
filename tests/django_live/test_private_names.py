"""A change to a private name of Django or Django REST framework is logged."""

import subprocess
import sys

import pytest

from tests.support.manual import ROOT

pytestmark = pytest.mark.slow


def test_changed_private_names_are_logged():
    """The cases configure Django, so they need their own process."""
    command = [sys.executable, "-m", "unittest", "tests.django_live.private_name_cases"]
    done = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
