"""The parts of docs/guides/events.md that tests/test_readme.py cannot run as they stand.

Each runs in a process of its own, because an event's declaration lasts as long as the process.
"""

import re
import sys
from pathlib import Path

import pytest

from tests.support.manual import ROOT, fences, lay_out, run

pytestmark = pytest.mark.slow

GUIDE = ROOT / "docs/guides/events.md"

CELERY_TASK = """
class InvoiceTask:
    is_available = False

    def delay(self, order_id):
        if not self.is_available:
            self.is_available = True
            raise ConnectionError("Celery's broker is unavailable")
        print("queued invoice", order_id)
        loop.call_soon_threadsafe(handled.set)

render_invoice = InvoiceTask()
runner = asyncio.Runner()
loop = runner.get_loop()
"""


def test_the_celery_handler_retries_on_the_tables_that_the_command_creates(tmp_path):
    lay_out(GUIDE, tmp_path)
    tables = GUIDE.with_name("outbox.md").read_text("utf-8")
    [arguments] = re.findall(r"`tidegate (db upgrade .*?)`", tables)
    arguments = arguments.replace("URL", "sqlite:///shop.db")
    run([Path(sys.executable).with_name("tidegate"), *arguments.split()], tmp_path)

    [handler] = [fence.text for fence in fences(GUIDE) if "render_invoice" in fence.text]
    program = (tmp_path / "receipts.py").read_text("utf-8")
    setup = program[: program.index("@bus.on")]
    main = program[program.index("async def main") :]
    main = main.replace("await bus.create_tables()", "")
    main = main.replace("asyncio.run(", "with runner: runner.run(")

    output = run([sys.executable, "-c", setup + CELERY_TASK + handler + main], tmp_path)
    assert output == "queued invoice 2\n"
