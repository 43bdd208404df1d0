"""Run ``tidegate`` with a defect that the checker must find, named by the first argument."""

import runpy
import sys
from unittest.mock import patch


def disable_repair():
    from tidegate.events.transports.outbox.appender import Appender

    async def resend(*args, **kwargs):
        pass

    return patch.object(Appender, "_resend", resend)


def disable_replay():
    from tidegate.gateway.consumer import ChannelConsumer

    def resume(consumer):
        consumer._start_with_resync("history_rewound", consumer.channel.unknown_place())

    return patch.object(ChannelConsumer, "_resume", resume)


def disable_continuity_check():
    from tidegate.gateway.continuity import Chain, Link

    def offer(chain, item):
        if chain.holds(item.position):
            return Link.KNOWN
        chain._append(item)
        return Link.APPENDED

    return patch.object(Chain, "offer", offer)


DEFECTS = {
    "repair": disable_repair,
    "replay": disable_replay,
    "continuity-check": disable_continuity_check,
}

if __name__ == "__main__":
    with DEFECTS[sys.argv.pop(1)]():
        runpy.run_module("tidegate", run_name="__main__")
