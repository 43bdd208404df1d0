"""Commands for `programs.members`, which follows the load and the other clients."""

from contextlib import contextmanager

from tests.chaos.processes import start


class MemberControl:
    """Remembers what the process was told, because each command repeats all of it."""

    def __init__(self, process):
        self.process = process
        self._nodes = []
        self._is_busy = False

    def connect(self, nodes):
        """Connect the members to these URLs. Without any, they go offline."""
        self._nodes = nodes
        self._send()

    def set_load(self, *, busy):
        """Run or pause the changes. After a pause, no transaction is in progress."""
        self._is_busy = busy
        self._send()

    def change(self):
        """Remove or add each member, unless the member's last change has yet to take effect."""
        self._send(once=True)

    @contextmanager
    def stopped(self):
        """Run the block without logins, and without this process's database connections."""
        nodes = self._nodes
        self.connect([])
        self.process.kill()
        yield
        start(self.process)
        self.connect(nodes)

    def _send(self, *, once=False):
        self.process.send(nodes=self._nodes, busy=self._is_busy, once=once)
        self.process.wait_until_ready()
