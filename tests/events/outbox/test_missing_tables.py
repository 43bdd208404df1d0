"""The advice for missing tables depends on whether a gateway uses the database."""

import pytest

from tidegate import EventBus
from tidegate.errors import SchemaMismatch, TidegateError
from tidegate.live.service import LiveService

pytestmark = pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)


async def test_a_bus_is_advised_to_create_only_its_tables(database_url):
    with pytest.raises(SchemaMismatch, match=r"--no-broker.*create_tables"):
        await EventBus.durable(database_url).start()


async def test_a_bus_with_a_gateway_is_advised_to_create_all_tables(database_url):
    service = LiveService(database_url, broker="memory://")
    with pytest.raises(TidegateError, match="tidegate db upgrade") as caught:
        await service.start()
    await service.stop()
    assert "--no-broker" not in str(caught.value)
    assert "create_tables" not in str(caught.value)
