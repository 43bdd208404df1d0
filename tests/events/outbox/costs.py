"""Stores jobs on PostgreSQL, and counts the rows that handling them reads."""

from tests.events.outbox.durable import make_bus
from tests.events.outbox.support import item, sql
from tests.events.transports.durable.support import until

SESSIONS = "pg_stat_activity WHERE datname = current_database() AND application_name = 'tidegate'"


async def until_empty(url, rows):
    await until(lambda: sql(url, f"SELECT 1 WHERE NOT EXISTS (SELECT FROM {rows})"))


async def count_rows_read(url):
    await until_empty(url, SESSIONS)  # a session reports its counts when it ends
    counts = "pg_stat_user_tables WHERE relname = 'tidegate_outbox_job'"
    [(rows,)] = await sql(url, f"SELECT seq_tup_read + idx_tup_fetch FROM {counts}")
    return rows


async def freeze_statistics(url):
    await sql(url, "ALTER TABLE tidegate_outbox_job SET (autovacuum_enabled = off)")
    await sql(url, "ANALYZE tidegate_outbox_job")


async def store_jobs(url, events, **options):
    async with make_bus(url) as relay:
        await relay.publish_batch(map(item, events), **options)
        await until_empty(url, "tidegate_outbox")
