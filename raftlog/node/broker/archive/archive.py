"""The state that all parts of the archive share on one broker, and their writes to the store.

A write counts only after three steps: write the object, confirm the claim, and read the object's
size back. Without the second step, both the write and its check could have gone to the mount point
of a drive that was not mounted.

A restore uses each segment that has a manifest. So the manifest is written last, and deleted first.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from typing import Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.environment import Buffer, Environment, ObjectStore
from raftlog.base.errors import CorruptMessage, StoreError, StoreFull
from raftlog.base.protocol import archive_report as problem_kinds
from raftlog.node.broker.archive.claim import ArchiveMissing, Claim, Refused
from raftlog.node.broker.archive.history import History
from raftlog.node.broker.archive.metadata_topic import MetadataTopic
from raftlog.node.broker.archive.pace import Pace
from raftlog.node.broker.archive.unexpected import UnexpectedErrors
from raftlog.node.core.archive.objects import INDEXES, LOG, MANIFEST, encode_objects
from raftlog.node.core.archive.segments import ArchiveName
from raftlog.node.core.archive.status import Traffic
from raftlog.node.core.replication.follower import backoff_ms
from raftlog.node.core.replication.throttle import Throttle
from raftlog.node.storage.reads.upload_ranges import UploadRange

PARTITIONS_PER_SLICE: Final = 50
# The longest backoff after failed work. It is also limited to a tenth of `archive.interval.ms`.
RETRY_MS_MAX: Final = 30_000
# This many attempts in a row may fail without a report, because leader changes are normal.
QUIET_FAILURES: Final = 2
PROBLEMS_MAX: Final = 100  # Further problems are neither kept nor logged.

logger = logging.getLogger(__name__)


class _Cause(NamedTuple):
    """Why some work fails."""

    error_type: type[Exception]
    kind: str  # One of the kinds of problems in `base/protocol/archive_report.py`.
    segment_key: str | None  # The damaged segment, if that is the cause.


class Archive:
    """The store, the claim, the catalog, the settings, the quotas and the current problems.

    `problems` maps the name of each failing piece of work to its last error.
    """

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
        self.copies = Traffic()  # Uploads. Kafka's metrics call them copies.
        self.fetches = Traffic()
        self.deletes = Traffic()
        self.problems: dict[str, str] = {}
        # Other brokers may be shutting down, too, so failures are then logged only as INFO.
        self.is_shutting_down = False
        # True during the last uploads of a shutdown, when records do not wait for the interval.
        self.is_stopping = False
        self.ordered_ms = 0  # The wall time of the last `raftlog cluster archive`.
        # The claim's `generation_min` at the start of the last pass over all tiered replicas.
        self.looked_generation = 0
        self.pace = Pace(self.clock, lambda: self.is_stopping)
        self._causes: dict[str, _Cause] = {}  # For each name in `problems`.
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
        """The pause between two passes over the partitions."""
        return min(
            self.settings.remote_log_manager_task_interval_ms,
            self.settings.archive_interval_ms / 10,
        )

    @property
    def refused_work(self) -> set[str]:
        """The work in `problems` that fails because the archive is missing or another cluster's."""
        return self._work_failing_with(Refused)

    @property
    def work_without_archive(self) -> set[str]:
        """The part of `refused_work` that fails because the archive is missing."""
        return self._work_failing_with(ArchiveMissing)

    @property
    def work_without_room(self) -> set[str]:
        """The work in `problems` that fails because the store is full."""
        return self._work_failing_with(StoreFull)

    def _work_failing_with(self, error_type: type[Exception]) -> set[str]:
        return {
            work for work in self.problems if issubclass(self._causes[work].error_type, error_type)
        }

    def kind_of(self, work: str) -> str:
        """Return the kind of problem that was given when this work in `problems` failed."""
        return self._causes[work].kind

    @property
    def is_claimed(self) -> bool:
        """True if the claim is confirmed, and no work is refused.

        The confirmation must be later than this broker's start and than the last `archive.claim`.
        """
        return self.claim.is_current and not self.refused_work

    def is_ordered(self, since_ms: int) -> bool:
        """Return True if the operator has run `raftlog cluster archive` after this wall time."""
        return since_ms < self.ordered_ms <= self.clock.wall_ms()

    def retry_ms(self, failure_count: int) -> int:
        """Return the monotonic time of the next attempt after this many failures in a row."""
        wait_ms_max = min(RETRY_MS_MAX, self.settings.archive_interval_ms // 10)
        wait_ms = backoff_ms(failure_count, wait_ms_max=wait_ms_max) if failure_count else 0
        return self.clock.monotonic_ms() + wait_ms

    async def rest(self, failure_count: int) -> None:
        """Wait for the next pass, or back off after many failures in a row."""
        wait_ms = self.retry_ms(failure_count) - self.clock.monotonic_ms()
        await asyncio.sleep(max(self.look_ms, wait_ms) / 1000)

    def log_damaged(self, work: str, error: CorruptMessage) -> None:
        """Report that work on one partition has failed because its local log is damaged."""
        self.failed(
            work,
            CorruptMessage(
                f"the log on this broker is damaged, so let another replica lead: {error}"
            ),
            kind=problem_kinds.PARTITION,
        )

    def failed(
        self,
        work: str,
        error: Exception,
        *,
        kind: str = problem_kinds.OUTAGE,
        segment_key: str | None = None,
    ) -> None:
        """Report a failure. It is logged once, however often the work is retried.

        `kind` tells `raftlog doctor` what is affected. See `base/protocol/archive_report.py`.
        With `segment_key`, the problem ends when that segment is deleted.
        """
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
        self._causes[work] = _Cause(type(error), kind, segment_key)
        for ended in self._causes.keys() - self.problems.keys():
            del self._causes[ended]

    def succeeded(self, work: str) -> None:
        if self.problems.pop(work, None) is not None:
            logger.info("%s works again", work)

    async def put_segment(
        self,
        key: str,
        name: ArchiveName,
        found: UploadRange,
        content: Callable[[], AsyncIterable[Buffer]],
    ) -> None:
        """Write the three objects of a segment, and check that the store has them.

        Raises StoreError, and any error of `content`.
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
            await self.store.put_parts(key + LOG, lambda: self._paced(content()))
            await self.store.put(key + INDEXES, indexes)
            # A restore uses each segment that has a manifest, so check the other objects first.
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
        await self.claim.confirm()  # The drive may not have been mounted during the write.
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
            # The manifests go first, so that a restore never finds one without its records.
            await self.store.delete([key + MANIFEST for key in keys])
            await self.store.delete([key + suffix for key in keys for suffix in (LOG, INDEXES)])
        except StoreError:
            self.deletes.error_count += len(keys)
            raise
        # Problems with damaged objects end with the object.
        for work in [work for work in self.problems if self._causes[work].segment_key in keys]:
            del self.problems[work]

    async def pace_fetch(self, size_bytes: int) -> None:
        """Wait until the read quota allows this many bytes."""
        await self._take(self._fetch_throttle, size_bytes)

    async def _take(self, throttle: Throttle, size_bytes: int) -> None:
        while pause_ms := throttle.pause_ms(now_ms=self.clock.monotonic_ms()):  # noqa: ASYNC110 - Time alone ends the pause.
            await asyncio.sleep(pause_ms / 1000)
        throttle.record(size_bytes, now_ms=self.clock.monotonic_ms())
