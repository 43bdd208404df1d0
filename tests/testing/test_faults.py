"""A store supports exactly the faults that its class defines."""

import pytest

from tidegate.testing import BrokerFaults


class Some(BrokerFaults):
    async def kill(self):
        """Kill."""

    async def restart(self):
        """Restart."""


def test_can_reports_defined_faults():
    assert Some().can("kill")
    assert Some().can("kill", "restart")
    assert not Some().can("kill", "freeze")
    assert not BrokerFaults().can("kill")
    assert not BrokerFaults.offline


@pytest.mark.parametrize("name", ["kill", "restart", "freeze", "thaw", "checkpoint", "lose_tail"])
async def test_undefined_fault_raises(name):
    with pytest.raises(NotImplementedError):
        await getattr(BrokerFaults(), name)()


async def test_undefined_channel_faults_raise():
    with pytest.raises(NotImplementedError):
        await BrokerFaults().trim("a", 1)
    with pytest.raises(NotImplementedError):
        await BrokerFaults().forget("a")
