"""The small application of the tests of `Live`."""

from tests.live.conftest import engine, live, models

__all__ = ["engine", "live", "models"]
