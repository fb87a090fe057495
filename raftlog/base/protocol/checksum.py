"""CRC-32C (Castagnoli), the checksum of record batches, snapshots and small state files.

`crc32c(data)` returns the checksum, and `crc32c(data, value)` continues the checksum `value`. It
reads a memoryview in place, with a CPU instruction where there is one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Final

from crc32c import crc32c

__all__ = ["crc32c", "state_file_crc32c"]

# Without its C extension, crcmod takes about 1 ms for this many bytes.
SMALL_BYTES_MAX: Final = 16 * 1024


def state_file_crc32c(content: bytes) -> int:
    """Return the checksum of a state file, which crcmod computes. It equals that of `crc32c`.

    A file that lists thousands of logs goes to `crc32c`, so that it does not hold the event loop.
    """
    return _crcmod_function()(content) if len(content) <= SMALL_BYTES_MAX else crc32c(content)


@cache
def _crcmod_function() -> Callable[[bytes], int]:
    import crcmod.predefined  # Most commands read no state file.

    function: Callable[[bytes], int] = crcmod.predefined.mkPredefinedCrcFun("crc-32c")
    return function
