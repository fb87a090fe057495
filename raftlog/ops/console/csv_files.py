"""The encoding of all CSV downloads.

Excel needs a byte order mark to read UTF-8. Some programs keep the mark as a part of the first
name, so a file that is known to be ASCII gets none.
"""

from __future__ import annotations

from codecs import BOM_UTF8
from collections.abc import AsyncIterator
from typing import Final

HELD_BYTES_MAX: Final = 4_000_000  # A stream is held back for so long to see whether it is ASCII.


def marked(content: bytes) -> bytes:
    """Return a whole file, with a byte order mark if it needs one."""
    return content if content.isascii() else BOM_UTF8 + content


async def marked_stream(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the chunks of a file, with a byte order mark if it needs one or is too long to tell."""
    held = bytearray()
    async for chunk in chunks:
        held += chunk
        if not chunk.isascii() or len(held) > HELD_BYTES_MAX:
            yield BOM_UTF8
            break
    yield bytes(held)
    async for chunk in chunks:
        yield chunk
