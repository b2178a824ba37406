"""Generates event ids."""

import os
import threading
import time
from uuid import UUID

_lock = threading.Lock()
_last = 0

if hasattr(os, "register_at_fork"):
    # Forking while another thread holds the lock would deadlock the child.
    os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)


def uuid7() -> UUID:
    """Returns a UUIDv7 that is monotonic within this process, even if the clock moves backwards."""
    global _last
    with _lock:
        # 48 bits of Unix milliseconds, then a 12-bit fraction that doubles as a counter.
        ticks = max(_last + 1, time.time_ns() * 4096 // 1_000_000)
        _last = ticks

    milliseconds, fraction = divmod(ticks, 4096)
    random_bits = int.from_bytes(os.urandom(8), "big") >> 2
    version = 7
    variant = 0b10
    return UUID(int=milliseconds << 80 | version << 76 | fraction << 64 | variant << 62 | random_bits)
