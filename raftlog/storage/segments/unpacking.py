"""Opens stored batches within limits.

Most were appended unopened, and a few kilobytes of them may expand to gigabytes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from raftlog.config.topic import TopicConfig
from raftlog.core.log.intake import DECOMPRESSED_TO_MESSAGE_MAX, STORED_CONTENT_BYTES_MAX
from raftlog.environment import Buffer
from raftlog.errors import CorruptMessage, MessageTooLarge
from raftlog.protocol.batches import BatchHeader
from raftlog.protocol.partial_batches import content_of, uncompressed

ON_LOOP_BYTES_MAX: Final = 16 * 1024  # Decompressed. Its records are looked at in 2 ms at most.

Result = TypeVar("Result")

# One thread: however many clients ask, one large batch is in memory, and no fsync waits for a
# thread.
_unpacker: Final = ThreadPoolExecutor(1, thread_name_prefix="raftlog-unpacker")


def content_bytes_max(config: TopicConfig) -> int:
    """Return how large a stored batch may be when it is decompressed."""
    return max(config.max_message_bytes * DECOMPRESSED_TO_MESSAGE_MAX, STORED_CONTENT_BYTES_MAX)


def small_content(header: BatchHeader, batch: Buffer) -> bytes | None:
    """Return the decompressed records of a batch that may be opened on the event loop.

    None if it is larger, or damaged.
    """
    if header.size_bytes > ON_LOOP_BYTES_MAX:
        return None
    try:
        return content_of(header, batch, size_bytes_max=ON_LOOP_BYTES_MAX)
    except (CorruptMessage, MessageTooLarge):
        return None


async def unpack(
    header: BatchHeader, batch: Buffer, config: TopicConfig, look: Callable[[bytes], Result]
) -> Result:
    """Return what `look` finds in the decompressed records of a batch.

    Any thread may call it. Raises CorruptMessage, MessageTooLarge.
    """
    content = small_content(header, batch)
    if content is not None:
        return look(content)
    size_bytes_max = content_bytes_max(config)
    return await asyncio.get_running_loop().run_in_executor(
        _unpacker, lambda: look(content_of(header, batch, size_bytes_max=size_bytes_max))
    )


async def without_compression(header: BatchHeader, batch: Buffer, *, size_bytes_max: int) -> bytes:
    """Return a batch of any size as `uncompressed` does. Raises CorruptMessage, MessageTooLarge."""
    return await asyncio.get_running_loop().run_in_executor(
        _unpacker, lambda: uncompressed(header, batch, size_bytes_max=size_bytes_max)
    )
