"""Makes a simulation's timing depend on its seed, and not on the process that runs it."""

import random
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch


@contextmanager
def pin_to_seed(seed):
    """Seed the jitter, and the process id from which `on_the_second` takes its phase."""
    state = random.getstate()
    random.seed(seed)
    try:
        with patch("tidegate._internal.tasks.os", SimpleNamespace(getpid=lambda: seed)):
            yield
    finally:
        random.setstate(state)
