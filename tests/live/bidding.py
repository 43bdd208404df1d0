"""Bids on the auction site while its workers fail."""

import os
import random
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import httpx
import psycopg

TIMEOUT = 90


def do(site, action, number=0):
    response = httpx.get(f"{site.url}/do/{action}/{number}", timeout=TIMEOUT, verify=False)
    return response.raise_for_status().json()["result"]


def bid_through_faults(site, reconnect):
    """Three writers bid while viewers reconnect and two workers are killed."""

    def write(rng):
        for _ in range(40):
            with suppress(httpx.TransportError):
                do(site, "bid", rng.randrange(6))
            time.sleep(rng.uniform(0, 0.2))

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, random.Random(random.random())) for _ in range(3)]
        for step in range(12):
            time.sleep(random.uniform(0.2, 0.5))
            reconnect()
            if step in (3, 9):
                os.kill(do(site, "pid"), signal.SIGKILL)
        for writer in writers:
            writer.result()


def read_lots(database_url, auction):
    with psycopg.connect(database_url, row_factory=psycopg.rows.dict_row) as connection:
        query = "SELECT id, price FROM lots WHERE auction = %s ORDER BY id"
        return connection.execute(query, [auction]).fetchall()
