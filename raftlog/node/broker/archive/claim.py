"""Decides whether this cluster may write to the archive.

The store has a chain of numbered links, and a cluster owns the archive if its metadata log has the
token of the newest link. `node/core/archive/owners.py` describes both.

A broker writes only under a link whose token was committed after its own registration. Such a link
is called *witnessed*. A clone of the cluster's directories has the older tokens, but its brokers
register again, so it can't write before it has won a renewal.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftlog.base.background import OccasionalWork
from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock, ObjectStore
from raftlog.base.errors import ObjectMissing, StoreError
from raftlog.base.ids import NO_NODE, REMOTE_METADATA_TOPIC, NodeId
from raftlog.node.broker.archive.unexpected import UnexpectedErrors
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.archive.owners import (
    NOT_FOUND,
    Link,
    has_claimed,
    link_key,
    refusal,
    tokens_of,
)
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.storage.archive.archived_cluster import read_owner

CONFIRMING: Final = "confirming the claim of the archive"
# How far this broker's metadata may lag behind the store, and how late a renewal may be.
LAG_MS_MAX: Final = 5000
# A cluster that starts may be a clone. It waits this many renewal periods, so that a running
# original can renew its claim first.
WAIT_PERIODS: Final = 1.25
PAUSE_MS_MIN: Final = 20  # Between two reads of the newest link, while a broker waits.
PAUSE_MS_MAX: Final = 2000


class Refused(StoreError):
    """The store has answered, and the archive is missing or not this cluster's.

    The message says what to do.
    """


class ArchiveMissing(Refused):
    """The store has no archive, as when its drive is not mounted."""


def archive_coordinator_of(image: MetadataImage) -> NodeId:
    """Return the id of the archive coordinator, or NO_NODE."""
    partition = image.partition((REMOTE_METADATA_TOPIC, 0))
    return NO_NODE if partition is None else partition.leader


class Claim:
    """This broker's view of who owns the archive.

    `generation` is that of the last confirmed link, or 0 before the first confirmation. If it
    changes, the archive may be a new and empty one.
    """

    def __init__(
        self,
        store: ObjectStore,
        cluster_id: str,
        *,
        clock: Clock,
        settings: Settings,
        metadata: MetadataFollower,
        is_cut_off: Callable[[], bool],
        unexpected: UnexpectedErrors,
    ) -> None:
        self.cluster_id = cluster_id
        self.generation = 0
        self._store = store
        self._clock = clock
        self._settings = settings
        self._metadata = metadata
        self._is_cut_off = is_cut_off
        self._unexpected = unexpected
        self._generation_min = 1
        self._generation_min_offset: int | None = None  # The source image's offset.
        # The confirmation that has not begun yet.
        self._next: asyncio.Future[Link | StoreError] | None = None
        self._confirming = OccasionalWork(self._serve_confirmations, CONFIRMING)

    @property
    def is_coordinator(self) -> bool:
        """True if this broker is the archive coordinator.

        Two brokers may think so for a short time.
        """
        return (
            archive_coordinator_of(self._metadata.image) == self._settings.node_id
            and not self._is_cut_off()
        )

    @property
    def generation_min(self) -> int:
        """The lowest generation that the archive can have while it is this cluster's.

        A token with a higher generation proves nothing, because the write of its link may have
        failed.
        """
        image = self._metadata.image
        # The result is cached, because it is needed for each partition.
        if self._generation_min_offset != image.offset:
            self._generation_min = min((token.generation for token in tokens_of(image)), default=1)
            self._generation_min_offset = image.offset
        return self._generation_min

    @property
    def is_current(self) -> bool:
        """False before the first confirmation, and from `archive.claim` until the next one."""
        return self.generation >= self.generation_min

    def refused(self, reason: str, *, is_missing: bool = False) -> Refused:
        kind = ArchiveMissing if is_missing else Refused
        return kind(f"the archive {self._settings.archive_url} {reason}")

    async def require_archive(self) -> None:
        """Raise StoreError unless the store has an archive. It may belong to any cluster."""
        try:
            await self._store.size(link_key(0))
        except ObjectMissing:
            raise self.refused(NOT_FOUND, is_missing=True) from None

    async def confirm(self) -> Link:
        """Confirm with the store that this cluster owns the archive, and return the newest link.

        The store is always asked after this call began. Concurrent callers share one request. After
        this broker's start, the call waits for the next renewal. Raises StoreError.
        """
        if self._settings.archive_read_only:
            raise self.refused("is not written to, because archive.read.only is set")
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
            self._confirming.wake()
        # The shield keeps a cancelled caller from cancelling the result for the others.
        result = await asyncio.shield(self._next)
        if isinstance(result, StoreError):
            raise type(result)(str(result))
        return result

    async def _serve_confirmations(self) -> None:
        """Ask the store once for all callers of `confirm` that are waiting."""
        while (asked := self._next) is not None:
            # Later callers get a new future, because this request may begin before their call.
            self._next = None
            result: Link | StoreError = StoreError(
                "the claim of the archive could not be confirmed"
            )
            try:
                result = await self.own_link(must_be_witnessed=True)
                self.generation = result.generation
            except StoreError as error:
                result = error
            except Exception as error:
                result = StoreError(self._unexpected.note(CONFIRMING, error))
            finally:
                asked.set_result(result)

    async def require_own(self) -> None:
        """Raise StoreError if this cluster had the archive, and it is now missing or another's.

        Unlike `confirm`, this does not wait for the first claim or for a renewal.
        """
        if has_claimed(tokens_of(self._metadata.image)) and not self._settings.archive_read_only:
            await self.own_link(must_be_witnessed=False)

    def is_witnessed(self, link: Link) -> bool:
        """Return True if this link is a renewal by this cluster, after this broker registered."""
        image = self._metadata.image
        broker = image.brokers.get(self._settings.node_id)
        return (
            link.number > 0
            and broker is not None
            and tokens_of(image).get(link.token, -1) >= broker.epoch
        )

    async def own_link(self, *, must_be_witnessed: bool) -> Link:
        """Return the newest link if it is this cluster's. Raises StoreError.

        While this broker's metadata may only be lagging, the store is read again for a limited
        time.
        """
        start_ms = self._clock.monotonic_ms()
        pause_ms = PAUSE_MS_MIN
        while True:
            # Note this before the read. The first claim may succeed while the store answers.
            was_claimed = has_claimed(tokens_of(self._metadata.image))
            waited_ms = self._clock.monotonic_ms() - start_ms
            owner = await read_owner(self._store)
            reason = refusal(owner, tokens_of(self._metadata.image), self.cluster_id)
            if owner is not None and reason is None:
                if not must_be_witnessed or self.is_witnessed(owner):
                    return owner
                if waited_ms >= owner.period_ms * WAIT_PERIODS + LAG_MS_MAX:
                    raise StoreError(
                        "the claim of the archive is not renewed: "
                        f"see the log of the broker that leads {REMOTE_METADATA_TOPIC}-0"
                    )
            elif reason is not None:
                is_missing = owner is None and has_claimed(tokens_of(self._metadata.image))
                # Newer metadata can't change these two refusals, so there is no reason to wait.
                is_final = was_claimed if owner is None else owner.cluster_id != self.cluster_id
                if is_final:
                    raise self.refused(reason, is_missing=is_missing)
                if waited_ms >= LAG_MS_MAX:
                    if self._is_cut_off():
                        raise StoreError("this broker is cut off from the controllers")
                    raise self.refused(reason, is_missing=is_missing)
            await asyncio.sleep(pause_ms / 1000)
            pause_ms = min(pause_ms * 3 // 2, PAUSE_MS_MAX)

    async def close(self) -> None:
        await self._confirming.close()
        if self._next is None:
            self._next = asyncio.get_running_loop().create_future()
        if not self._next.done():
            self._next.set_result(StoreError("this broker is stopping"))
