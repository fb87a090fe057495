"""Decompresses stored batches within limits of memory and time.

Most batches were appended without being decompressed, and a few kilobytes may expand to gigabytes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, MessageTooLarge
from raftlog.base.protocol.batches import BatchHeader
from raftlog.base.protocol.partial_batches import content_of, uncompressed
from raftlog.base.system.thread_pools import shared_pool
from raftlog.node.core.log.intake import DECOMPRESSED_TO_MESSAGE_MAX, STORED_CONTENT_BYTES_MAX

ON_LOOP_BYTES_MAX: Final = 16 * 1024  # Decompressed. Its records are looked at in 2 ms at most.


# A pool with one thread keeps only one large batch in memory, however many clients ask. It is
# separate from the default pool, so that no fsync waits for a decompression.
_unpacker: Final = shared_pool("raftlog-unpacker", threads_max=1)


def content_bytes_max(config: TopicConfig) -> int:
    """Return how large a stored batch may be when it is decompressed."""
    return max(config.max_message_bytes * DECOMPRESSED_TO_MESSAGE_MAX, STORED_CONTENT_BYTES_MAX)


def small_content(header: BatchHeader, batch: Buffer) -> bytes | None:
    """Return the decompressed records of a batch that is small enough for the event loop.

    Return None if the batch is larger, or damaged.
    """
    if header.size_bytes > ON_LOOP_BYTES_MAX:
        return None
    try:
        return content_of(header, batch, size_bytes_max=ON_LOOP_BYTES_MAX, is_trial=True)
    except CorruptMessage, MessageTooLarge:
        return None


async def unpack[Result](
    header: BatchHeader, batch: Buffer, config: TopicConfig, look: Callable[[bytes], Result]
) -> Result:
    """Return the result of calling `look` with the decompressed records of a batch.

    `look` may run in another thread. Raises CorruptMessage, MessageTooLarge.
    """
    content = small_content(header, batch)
    if content is not None:
        return look(content)
    size_bytes_max = content_bytes_max(config)
    return await asyncio.get_running_loop().run_in_executor(
        _unpacker(), lambda: look(content_of(header, batch, size_bytes_max=size_bytes_max))
    )


async def without_compression(header: BatchHeader, batch: Buffer, *, size_bytes_max: int) -> bytes:
    """Return a batch of any size as `uncompressed` does. Raises CorruptMessage, MessageTooLarge."""
    return await asyncio.get_running_loop().run_in_executor(
        _unpacker(), lambda: uncompressed(header, batch, size_bytes_max=size_bytes_max)
    )
