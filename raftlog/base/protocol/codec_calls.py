"""Lets a computation in steps hand its large compressions and decompressions to a thread.

A codec can't work in steps, but it releases the GIL. Python code in a thread would hold the GIL,
and delay each system call of the event loop. So threads run only codecs.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftlog.base.errors import MessageTooLarge
from raftlog.base.protocol.batches import BatchHeader
from raftlog.base.protocol.compression import Compression, compress

# The most that a codec works on outside a thread. gzip, the slowest, takes about 0.3 ms to
# decompress the first, and 0.7 ms to compress the second.
DECOMPRESSED_INLINE_BYTES_MAX: Final = 64 * 1024
COMPRESSED_INLINE_BYTES_MAX: Final = 8 * 1024
# A larger content is huge. Ordinary batches of a megabyte stay below it.
ORDINARY_CONTENT_BYTES_MAX: Final = 4 * 2**20


class CodecCall[Result]:
    """Work that a generator yields. Its driver may call `run` in a thread before the next step."""

    def __init__(self, call: Callable[[], Result], *, is_huge: bool = False) -> None:
        """`is_huge` marks the one call of a computation whose result may need much memory."""
        self.is_huge = is_huge
        self._call = call
        self._results: list[Result] = []
        self._error: Exception | None = None

    def run(self) -> None:
        try:
            self._results.append(self._call())
        except Exception as error:
            self._error = error

    def result(self) -> Result:
        """Return or raise what the call did. Make the call now if the driver has not."""
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # Its traceback refers to this object, and to large buffers.
        return self._results.pop() if self._results else self._call()


type Steps[Result] = Generator[CodecCall[Any] | None, None, Result]
"""A computation that yields about every millisecond, and yields each large call of a codec."""


def decompressing[Result](
    read: Callable[..., Result], header: BatchHeader, batch: Any, *, size_bytes_max: int
) -> Steps[Result]:
    """Return `read(header, batch, size_bytes_max=...)`, which decompresses the batch."""
    if not header.compression:
        return read(header, batch, size_bytes_max=size_bytes_max)
    if header.size_bytes <= DECOMPRESSED_INLINE_BYTES_MAX:
        with suppress(MessageTooLarge):
            inline_bytes_max = min(size_bytes_max, DECOMPRESSED_INLINE_BYTES_MAX)
            return read(header, batch, size_bytes_max=inline_bytes_max)
    is_huge = size_bytes_max > ORDINARY_CONTENT_BYTES_MAX
    if is_huge:
        call = CodecCall(partial(read, header, batch, size_bytes_max=ORDINARY_CONTENT_BYTES_MAX))
        yield call
        with suppress(MessageTooLarge):
            return call.result()
    call = CodecCall(partial(read, header, batch, size_bytes_max=size_bytes_max), is_huge=is_huge)
    yield call
    return call.result()


def compressing(content: bytes, codec: Compression, *, level: int | None = None) -> Steps[bytes]:
    """Return the compressed content."""
    call = CodecCall(partial(compress, content, codec, level=level))
    if codec and len(content) > COMPRESSED_INLINE_BYTES_MAX:
        yield call
    return call.result()
