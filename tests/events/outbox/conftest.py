import pytest

from tests.events.outbox.support import create_tables


@pytest.fixture
async def url(database_url):
    """A database of each kind with Tidegate's tables."""
    return await create_tables(database_url)
