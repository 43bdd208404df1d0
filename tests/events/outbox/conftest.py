import pytest

from tidegate.events.sql import upgrade


@pytest.fixture
async def url(database_url):
    """A database of each kind with Tidegate's tables."""
    await upgrade(database_url)
    return database_url
