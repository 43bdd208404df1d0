"""The type of the Django app's gateway."""

from typing import TYPE_CHECKING

from tidegate.gateway.hosting.hosted import HostedGateway

if TYPE_CHECKING:
    from tidegate.runs import Runs


class Gateway(HostedGateway):
    """The type of `get_gateway`'s result, for annotations only. Do not use it in ``isinstance``."""

    runs: Runs
    """The process's runs, with the options in ``TIDEGATE["RUNS"]``."""
