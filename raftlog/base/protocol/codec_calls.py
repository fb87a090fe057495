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
GZIP_INLINE_BYTES_MAX: Final = 32 * 1024  # This much input of empty blocks takes 2.5 ms.
# A larger content is huge. Ordinary batches of a megabyte stay below it.
ORDINARY_CONTENT_BYTES_MAX: Final = 4 * 2**20


class CodecCall[Result]:
    """Work that a generator yields. Its driver may call `run` in a thread before the next step."""

    def __init__(self, call: Callable[[], Result], *, is_huge: bool = False) -> None:
        """`is_huge` marks a call that may need much memory or time."""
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
    """Return `read(header, batch, size_bytes_max=..., is_trial=...)`, which decompresses the batch.

    The cost of a batch is not known before. So a trial on the event loop comes first, and then a
    larger one in a thread. A batch that fails both is huge.
    """
    if not header.compression:
        return read(header, batch, size_bytes_max=size_bytes_max)
    if is_tried_inline(header):
        with suppress(MessageTooLarge):
            inline_bytes_max = min(size_bytes_max, DECOMPRESSED_INLINE_BYTES_MAX)
            return read(header, batch, size_bytes_max=inline_bytes_max, is_trial=True)
    ordinary_bytes_max = min(size_bytes_max, ORDINARY_CONTENT_BYTES_MAX)
    call = CodecCall(partial(read, header, batch, size_bytes_max=ordinary_bytes_max, is_trial=True))
    yield call
    with suppress(MessageTooLarge):
        return call.result()
    call = CodecCall(partial(read, header, batch, size_bytes_max=size_bytes_max), is_huge=True)
    yield call
    return call.result()


def is_tried_inline(header: BatchHeader) -> bool:
    """True if `decompressing` begins with a trial on the event loop."""
    is_gzip = header.compression == Compression.GZIP
    return header.size_bytes <= (
        GZIP_INLINE_BYTES_MAX if is_gzip else DECOMPRESSED_INLINE_BYTES_MAX
    )


def compressing(content: bytes, codec: Compression, *, level: int | None = None) -> Steps[bytes]:
    """Return the compressed content."""
    call = CodecCall(partial(compress, content, codec, level=level))
    if codec and len(content) > COMPRESSED_INLINE_BYTES_MAX:
        yield call
    return call.result()
