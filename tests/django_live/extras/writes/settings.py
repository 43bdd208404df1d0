"""A graph of watched models, for tests of the ORM's writes."""

from settings import *  # noqa: F403
from settings import DATABASES

INSTALLED_APPS = ["tidegate.django", "writes"]
ROOT_URLCONF = None
TEST_RUNNER = "writes.runner.ReportingRunner"
SILENCED_SYSTEM_CHECKS = ["tidegate.W001"]
if "sqlite" in DATABASES["default"]["ENGINE"]:
    DATABASES["default"]["TEST"] = {"NAME": "test_writes.db"}  # a file, for threads
    DATABASES["default"]["OPTIONS"] = {"timeout": 120}  # its lock is not fair to waiting threads
