"""How deeply JSON can nest."""

import bisect

import msgspec


def nest(depth: int) -> bytes:
    return b"[" * depth + b"]" * depth


def find_max_depth() -> int:
    """Return the deepest array that the caller could decode and encode again."""

    def fails(depth: int) -> bool:
        try:
            msgspec.json.encode(msgspec.json.decode(nest(depth)))
        except RecursionError:
            return True
        return False

    return bisect.bisect(range(1, 1_000_000), False, key=fails)
