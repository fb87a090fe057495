"""CRC-32C (Castagnoli), the checksum of record batches and producer snapshots.

google-crc32c uses an instruction of the CPU: 15 GiB/s on one core. Where it has no build, as on
Alpine, the package crc32c does the same, with a slower call. kio brings it. crcmod works
everywhere: 0.23 GiB/s if it was compiled.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Final, TypeAlias

import crcmod.predefined

from raftlog.environment import Buffer

Extend: TypeAlias = Callable[[int, Buffer], int]

_crcmod_crc32c: Final = crcmod.predefined.mkPredefinedCrcFun("crc-32c")


def portable_extend(value: int, data: Buffer) -> int:
    """As `extend` below, by crcmod."""
    return int(_crcmod_crc32c(data, value))


def _second_fastest() -> Extend:
    try:
        from crc32c import crc32c as of_data
    except ImportError:
        return portable_extend
    return lambda value, data: of_data(data, value)


def _fastest() -> Extend:
    with warnings.catch_warnings():
        # It warns of its own fallback, which is slower than crcmod.
        warnings.simplefilter("ignore")
        try:
            from google_crc32c.cext import extend as accelerated
        except ImportError:
            return _second_fastest()
    found: Extend = accelerated
    return found


extend: Final[Extend] = _fastest()
"""`extend(value, data)` returns the checksum of `data` after other data, whose checksum is `value`.

It is 0 if there is none.
"""


def crc32c(data: Buffer) -> int:
    return extend(0, data)
