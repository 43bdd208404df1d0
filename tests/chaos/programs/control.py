"""A program takes commands on stdin and appends its observations to a file, as lines of JSON."""

import json
import os
import random
import select
import sys
import time
from pathlib import Path

DONE = "Waiting for a command."


def record(value):
    with Path(os.environ["CHAOS_RECORDS"]).open("ab", buffering=0) as file:
        file.write(json.dumps(value).encode() + b"\n")


def confirm():
    sys.stdout.write(f"{DONE}\n")
    sys.stdout.flush()


def generate_load(send):
    """Call ``send(channels, **options)``, which returns whether it succeeded.

    A command names the channels that get one call now (``once``), and may change those that get
    calls from now on (``busy``). Its other keys are the options for ``once``.
    """
    busy = []
    confirm()
    while True:
        if select.select([sys.stdin], [], [], random.uniform(0, 0.6) if busy else None)[0]:
            command = json.loads(input())
            busy, once = command.pop("busy", busy), command.pop("once")
            for channel in once:
                while not send([channel], **command):
                    time.sleep(0.1)
            confirm()
        else:
            send(random.sample(busy, random.randint(1, 2)))
