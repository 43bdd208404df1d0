"""Row-level security on the broker's own tables gets advice about policies, not privileges."""

import pytest

from tests.support.postgres_servers import create_owned_database, query
from tidegate import Gateway
from tidegate.errors import ConfigError
from tidegate.events.sql import upgrade

pytestmark = pytest.mark.slow

FOR_EACH_TABLE = """DO $$ DECLARE name text; BEGIN
FOR name IN SELECT tablename FROM pg_tables WHERE starts_with(tablename, 'tidegate_') LOOP
    EXECUTE replace('{}', 'NAME', name);
END LOOP; END $$"""


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_the_error_names_a_fix_that_works(postgres, driver):
    url = create_owned_database(postgres)
    broker = url.replace("postgresql", f"postgresql+{driver}")
    await upgrade(url)
    protect = "ALTER TABLE NAME ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"
    query(url, FOR_EACH_TABLE.format(protect))
    with pytest.raises(ConfigError, match=r"policy with USING \(true\)") as caught:
        async with Gateway(broker):
            pass
    assert "needs SELECT" not in str(caught.value)

    query(url, FOR_EACH_TABLE.format("CREATE POLICY tidegate ON NAME USING (true)"))
    async with Gateway(broker, drain_seconds=0) as gateway:
        await gateway.publish("a", "m")
        assert len((await gateway.history("a")).publications) == 1
