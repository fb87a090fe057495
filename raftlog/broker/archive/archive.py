"""What the parts of tiered storage share on one broker."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterable, AsyncIterator, Sequence
from typing import Final

from raftlog.broker.archive.claim import ArchiveMissing, Claim, Refused
from raftlog.broker.archive.history import History
from raftlog.broker.archive.metadata_topic import MetadataTopic
from raftlog.broker.archive.pace import Pace
from raftlog.broker.archive.unexpected import UnexpectedErrors
from raftlog.config.node import Settings
from raftlog.core.archive.objects import INDEXES, LOG, MANIFEST, encode_objects
from raftlog.core.archive.segments import ArchiveName
from raftlog.core.archive.status import Traffic
from raftlog.core.replication.follower import backoff_ms
from raftlog.core.replication.throttle import Throttle
from raftlog.environment import Buffer, Environment, ObjectStore
from raftlog.errors import CorruptMessage, StoreError, StoreFull
from raftlog.storage.reads.upload_ranges import UploadRange

PARTITIONS_PER_SLICE: Final = 50
RETRY_MS_MAX: Final = 30_000  # After failed work. At most a tenth of `archive.interval.ms` is used.
# So many attempts in a row may fail without a report: leaders change now and then.
QUIET_FAILURES: Final = 2
PROBLEMS_MAX: Final = 100  # More are counted, but neither kept nor logged.

# Operators set its level by this name.
logger = logging.getLogger("raftlog.broker.tiering.archive")


class Archive:
    """`problems` has the last error of each work that has not succeeded since."""

    def __init__(
        self,
        environment: Environment,
        settings: Settings,
        store: ObjectStore,
        claim: Claim,
        topic: MetadataTopic,
        history: History,
        unexpected: UnexpectedErrors,
    ) -> None:
        self.clock = environment.clock
        self.random = environment.random
        self.settings = settings
        self.store = store
        self.claim = claim
        self.topic = topic
        self.history = history
        self.unexpected = unexpected
        self.copies, self.fetches, self.deletes = Traffic(), Traffic(), Traffic()
        self.problems: dict[str, str] = {}
        # This broker's stop has begun. Others may stop, too, so failures are no errors.
        self.is_shutting_down = False
        self.is_stopping = False  # Records do not wait for the interval any more.
        self.ordered_ms = 0  # The wall time of the last `raftlog cluster archive`.
        # The claim's `generation_min` before the last look at all tiered replicas.
        self.looked_generation = 0
        self.pace = Pace(self.clock, lambda: self.is_stopping)
        self._error_types: dict[str, type[Exception]] = {}  # For each work in `problems`.
        self._copy_throttle = Throttle(
            settings.remote_log_manager_copy_max_bytes_per_second, now_ms=self.clock.monotonic_ms()
        )
        self._fetch_throttle = Throttle(
            settings.remote_log_manager_fetch_max_bytes_per_second, now_ms=self.clock.monotonic_ms()
        )

    def reconfigure(self, settings: Settings) -> None:
        self.settings = settings
        self._copy_throttle.set_rate(
            settings.remote_log_manager_copy_max_bytes_per_second, now_ms=self.clock.monotonic_ms()
        )
        self._fetch_throttle.set_rate(
            settings.remote_log_manager_fetch_max_bytes_per_second, now_ms=self.clock.monotonic_ms()
        )

    @property
    def look_ms(self) -> float:
        """The pause between two looks at the partitions."""
        return min(
            self.settings.remote_log_manager_task_interval_ms,
            self.settings.archive_interval_ms / 10,
        )

    @property
    def refused_work(self) -> set[str]:
        """The work in `problems` that fails because the archive is missing, or is not this
        cluster's.
        """
        return self._work_failing_with(Refused)

    @property
    def work_without_archive(self) -> set[str]:
        """The part of `refused_work` that fails because the archive is missing."""
        return self._work_failing_with(ArchiveMissing)

    @property
    def work_without_room(self) -> set[str]:
        """The work in `problems` that fails because the store is full."""
        return self._work_failing_with(StoreFull)

    def _work_failing_with(self, kind: type[Exception]) -> set[str]:
        return {work for work in self.problems if issubclass(self._error_types[work], kind)}

    @property
    def is_claimed(self) -> bool:
        """True if the store has confirmed the claim since this broker's start and the last
        `archive.claim`, and does not refuse it now.
        """
        return self.claim.is_current and not self.refused_work

    def is_ordered(self, since_ms: int) -> bool:
        """Return True if `raftlog cluster archive` has asked for what waits since this wall time."""
        return since_ms < self.ordered_ms <= self.clock.wall_ms()

    def retry_ms(self, failure_count: int) -> int:
        """Return the monotonic time of the next attempt after so many failures in a row."""
        wait_ms_max = min(RETRY_MS_MAX, self.settings.archive_interval_ms // 10)
        return self.clock.monotonic_ms() + (
            failure_count and backoff_ms(failure_count, wait_ms_max=wait_ms_max)
        )

    async def rest(self, failure_count: int) -> None:
        """Wait for the next look, or longer after many failures in a row."""
        await asyncio.sleep(
            max(self.look_ms, self.retry_ms(failure_count) - self.clock.monotonic_ms()) / 1000
        )

    def log_damaged(self, work: str, error: CorruptMessage) -> None:
        self.failed(
            work,
            CorruptMessage(
                f"the log on this broker is damaged, so let another replica lead: {error}"
            ),
        )

    def failed(self, work: str, error: Exception) -> None:
        """Note a failure. It is logged once, however often the work is tried again."""
        if work not in self.problems:
            if len(self.problems) == PROBLEMS_MAX:
                return
            logger.log(
                logging.INFO if self.is_shutting_down else logging.ERROR,
                "%s failed, and is tried again: %s",
                work,
                error,
            )
        self.problems[work] = str(error)
        self._error_types[work] = type(error)
        for ended in self._error_types.keys() - self.problems.keys():
            del self._error_types[ended]

    def succeeded(self, work: str) -> None:
        if self.problems.pop(work, None) is not None:
            logger.info("%s works again", work)

    async def put_segment(
        self, key: str, name: ArchiveName, found: UploadRange, content: AsyncIterable[Buffer]
    ) -> None:
        """Write the objects of a segment, and make sure that the store has them.

        Raises StoreError, and what `content` raises.

        The claim is confirmed between each write and its check: otherwise both could have gone to a
        drive that was not mounted.
        """
        generation = self.claim.generation
        indexes, manifest = encode_objects(
            name,
            found.segment,
            found.indexes,
            found.blocks,
            broker_id=self.settings.node_id,
            generation=generation,
        )
        self.copies.count += 1
        try:
            await self.store.put_parts(key + LOG, self._paced(content))
            await self.store.put(key + INDEXES, indexes)
            # A restore counts each segment that has a manifest.
            if (await self.claim.confirm()).generation != generation:
                raise StoreError("the archive was claimed again during an upload")
            await self._require_size(key + LOG, found.segment.size_bytes)
            await self._require_size(key + INDEXES, len(indexes))
            await self.store.put(key + MANIFEST, manifest)
            await self.claim.confirm()
            await self._require_size(key + MANIFEST, len(manifest))
        except StoreError:
            self.copies.error_count += 1
            raise
        self.copies.size_bytes += found.segment.size_bytes

    async def put_checked(self, key: str, content: bytes) -> None:
        """Write a small object, and make sure that the store has it. Raises StoreError."""
        await self.store.put(key, content)
        await self.claim.confirm()  # As in `put_segment`.
        await self._require_size(key, len(content))

    async def _require_size(self, key: str, size_bytes: int) -> None:
        if (stored_bytes := await self.store.size(key)) != size_bytes:
            raise StoreError(
                f"the archive has {stored_bytes} bytes of {key}, although {size_bytes} were written"
            )

    async def _paced(self, content: AsyncIterable[Buffer]) -> AsyncIterator[Buffer]:
        async for part in content:
            await self._take(self._copy_throttle, len(part))
            yield part

    async def delete_segments(self, keys: Sequence[str]) -> None:
        """Delete the objects of segments.

        The caller confirms the claim first. Raises StoreError.
        """
        self.deletes.count += len(keys)
        try:
            await self.store.delete([key + MANIFEST for key in keys])
            await self.store.delete([key + suffix for key in keys for suffix in (LOG, INDEXES)])
        except StoreError:
            self.deletes.error_count += len(keys)
            raise
        for work in [work for work in self.problems if any(key in work for key in keys)]:
            del self.problems[work]  # The damaged object is gone.

    async def pace_fetch(self, size_bytes: int) -> None:
        """Wait until the quota of reads allows so many bytes."""
        await self._take(self._fetch_throttle, size_bytes)

    async def _take(self, throttle: Throttle, size_bytes: int) -> None:
        while pause_ms := throttle.pause_ms(now_ms=self.clock.monotonic_ms()):  # noqa: ASYNC110 - Time alone ends the pause.
            await asyncio.sleep(pause_ms / 1000)
        throttle.record(size_bytes, now_ms=self.clock.monotonic_ms())
