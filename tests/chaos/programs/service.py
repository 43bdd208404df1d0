"""Run ``tidegate`` with a ``live`` transport that fails once for each event that asks for it.

A fault outside the process cannot aim at a send: the relay's checkpoint read usually meets it
first. The event's id names the failure. A file of that name tells all processes that it has begun.
"""

import asyncio
import os
import re
import runpy
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

from tests.chaos.programs.defects import apply_defect
from tidegate.events.transports import LiveTransport

FAILURE = re.compile(rb'"((?:request|response|error)-[0-9a-f]+)"')
append = LiveTransport.append


def claim_failure(appends):
    """Return the first failure that these events ask for and that no process has injected."""
    for frame in (entry.frame for batch in appends for entry in batch.items):
        if frame is not None and (found := FAILURE.search(frame.body)):
            with suppress(FileExistsError):
                Path(os.environ["CHAOS_CONFIG"]).with_name(found[1].decode()).touch(exist_ok=False)
                return found[1].decode().partition("-")[0]
    return None


async def append_or_fail(transport, source, appends):
    failure = claim_failure(appends)
    if failure is None:
        return await append(transport, source, appends)
    if failure == "error":
        raise OSError("an injected error")
    if failure == "response":
        await append(transport, source, appends)
    return await asyncio.Event().wait()  # until the relay's timeout


if __name__ == "__main__":
    with patch.object(LiveTransport, "append", append_or_fail), apply_defect():
        runpy.run_module("tidegate", run_name="__main__")
