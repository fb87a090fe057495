"""CRC-32C (Castagnoli), the checksum of record batches and producer snapshots.

The first of these packages that works computes it:

1. google-crc32c uses a CPU instruction: 15 GiB/s on one core. It has no build for Alpine, and
   refuses a memoryview before version 1.9.1.
2. crc32c, a dependency of kio, does the same with more overhead for each call.
3. crcmod works everywhere: 0.23 GiB/s if it was compiled.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import cache
from typing import Final, TypeAlias

from raftlog.base.environment import Buffer

Extend: TypeAlias = Callable[[int, Buffer], int]


@cache
def _crcmod_crc32c() -> Callable[[Buffer, int], int]:
    import crcmod.predefined  # Few systems need it.

    found: Callable[[Buffer, int], int] = crcmod.predefined.mkPredefinedCrcFun("crc-32c")
    return found


def portable_extend(value: int, data: Buffer) -> int:
    """As `extend` below, by crcmod."""
    return _crcmod_crc32c()(data, value)


def _second_fastest() -> Extend:
    try:
        from crc32c import crc32c as of_data
    except ImportError:
        return portable_extend
    return lambda value, data: of_data(data, value)


def _fastest() -> Extend:
    with warnings.catch_warnings():
        # Without its C extension, google-crc32c warns about its fallback. That fallback is slower
        # than crcmod, and is not used here.
        warnings.simplefilter("ignore")
        try:
            from google_crc32c.cext import extend as accelerated
        except ImportError:
            return _second_fastest()
    try:
        # Nodes check batches in place, in their receive buffers.
        accelerated(0, memoryview(bytearray(1)))
    except TypeError:
        return _second_fastest()
    found: Extend = accelerated
    return found


extend: Final[Extend] = _fastest()
"""`extend(value, data)` continues the checksum `value` over `data`.

Pass 0 as `value` to start a new checksum.
"""


def crc32c(data: Buffer) -> int:
    return extend(0, data)
