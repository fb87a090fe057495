"""Checks that the archive's store still has the segments that a stopped node has uploaded.

The node's catalog only says what was once uploaded. The store may have lost it since.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Final, NamedTuple

from raftlog.base.environment import ObjectStore
from raftlog.base.errors import (
    ConfigError,
    ObjectDamaged,
    ObjectMissing,
    ObjectUnreadable,
    StoreError,
)
from raftlog.node.storage.archive.archived_segments import require_objects

ANSWER_TIMEOUT_S: Final = 30  # For one remote segment.
SEGMENTS_AT_ONCE: Final = 16


class Upload(NamedTuple):
    """A remote segment. `key` has no suffix, and `size_bytes` is the size of its records."""

    key: str
    size_bytes: int


def unconfirmed_uploads(
    uploads: Sequence[Upload],
    open_store: Callable[[], ObjectStore],
) -> dict[Upload, str]:
    """Return the uploads that the store has not confirmed, each with the reason.

    `open_store` raises ConfigError. It is called only if there are uploads.
    """
    if not uploads:
        return {}
    # With a factory, the runner leaves the thread's current event loop as it is.
    with closing(asyncio.Runner(loop_factory=asyncio.new_event_loop)) as runner:
        try:
            return runner.run(_ask_for_all(open_store(), uploads))
        except (ConfigError, StoreError) as error:
            return dict.fromkeys(uploads, f"the archive can't be checked: {error}")


async def _ask_for_all(store: ObjectStore, uploads: Sequence[Upload]) -> dict[Upload, str]:
    reasons = {}
    try:
        for start in range(0, len(uploads), SEGMENTS_AT_ONCE):
            chunk = uploads[start : start + SEGMENTS_AT_ONCE]
            requests = (_ask_for(store, upload) for upload in chunk)
            errors = await asyncio.gather(*requests, return_exceptions=True)
            for upload, error in zip(chunk, errors, strict=True):
                if isinstance(error, ObjectMissing | ObjectDamaged | ObjectUnreadable):
                    reasons[upload] = f"the archive has no intact copy: {error}"
                elif error is not None:
                    raise error
    finally:
        await store.close()
    return reasons


async def _ask_for(store: ObjectStore, upload: Upload) -> None:
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            await require_objects(store, upload.key, log_bytes=upload.size_bytes, listed_sizes={})
    except TimeoutError:
        raise StoreError(f"it has not answered within {ANSWER_TIMEOUT_S} s") from None
