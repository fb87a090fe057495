"""The loop that copies records: it fetches from the source, checks, and writes to the target.

The next fetch runs while a write waits for its answer. After any error in a partition, the copier
stops fetching it. The surveyor (see mirror.py) reads its position again, and restarts it.

Two losses show only in the fetched batches:

- The source's log has diverged from the copied one. While the fetcher runs, leader epochs show
  that. At each start, the copier fetches the target's last record from the source and compares it.
- Compaction has removed records that were not copied yet, and one of them may be a tombstone.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from queue import Empty, SimpleQueue
from typing import Final

from raftlog.base.ids import Offset, TopicName, TopicPartition
from raftlog.base.text.display import duration_text, offsets_text
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher.fetcher import (
    End,
    Fetched,
    Fetcher,
    Gap,
    Lost,
    SessionEnded,
    Unreadable,
)
from raftlog.clients.records.batch_fetcher.request_size import BYTES_MAX, RequestSize
from raftlog.clients.records.batch_fetcher.unpacking import Batches
from raftlog.clients.records.librdkafka_producer.expiry import JOB_INTERVAL_S, ExpiryWatch
from raftlog.pipelines.job_state.positions import Loss, Tail
from raftlog.pipelines.jobs.runtime.consent import Incident, event_of
from raftlog.pipelines.jobs.runtime.work import Obstacle, PossibleLoss

from .losses import Reason, Stop, diverged
from .options import MirrorOptions
from .target import Batch, Chunk, LastRecord, Target
from .topics import LONG_AGO_MS, MirroredPartition, MirroredTopic, wall_ms

WAIT_S: Final = 0.1
# A write collects fetch responses until it has this size. It is below the limit of a response, so
# that one nearly full response starts a write. Collecting a second one would double the memory.
WRITE_BYTES_MAX: Final = BYTES_MAX * 7 // 8
BUSY_S: Final = (
    30.0  # For this long after a large write, other topics may still wait for their turns.
)


class Copier:
    """Copies the partitions that `start` gives it, in the thread that calls `run`."""

    def __init__(
        self,
        source: Session,
        target: Target,
        options: MirrorOptions,
        *,
        warn: Callable[[str], object],
        note_gap: Callable[[TopicName, str], None],
        before_write: Callable[[], None],
        safe_part: Callable[[Chunk], tuple[Chunk, Obstacle | None]],
        target_configs: Callable[[TopicName], Mapping[str, str]],
    ) -> None:
        self.copied_count = 0
        self._source = source
        self._target = target
        self._options = options
        self._warn = warn
        self._note_gap = note_gap
        self._before_write = before_write
        self._safe_part = safe_part
        self._target_configs = target_configs
        self._expiry_watch = ExpiryWatch(JOB_INTERVAL_S)
        self._started: SimpleQueue[MirroredPartition] = SimpleQueue()
        self._partitions: dict[TopicPartition, MirroredPartition] = {}
        self._topics: set[TopicName] = set()  # The fetcher looks up their leaders.
        self._fetcher: Fetcher | None = None
        self._size = RequestSize(bytes_per_s_max=options.bytes_per_s_max)
        self._chunks: dict[TopicPartition, Chunk] = {}  # Fetched, and not written yet.
        self._chunk_bytes = 0
        self._swept_s = 0.0
        self._busy_until_s = 0.0

    @property
    def is_busy(self) -> bool:
        """True if the link or `--rate` limits the copy."""
        return time.monotonic() < self._busy_until_s

    def start(self, partition: MirroredPartition) -> None:
        """Take over a partition whose position is known. Any thread may call this."""
        partition.is_copied = True
        self._started.put(partition)

    def run(self, ended: threading.Event) -> None:
        """Copy until `ended` is set. Raises PossibleLoss if `Target.write` raises it."""
        try:
            while not ended.is_set():
                started_s = time.monotonic()
                try:
                    self._gather()
                except ClientError as error:
                    self._fail_all(error)
                size_bytes = self._chunk_bytes
                self._write()
                rate = self._options.bytes_per_s_max
                duration_s = size_bytes / rate if rate else 0
                if duration_s >= 1 or 2 * size_bytes >= self._size.bytes_max:
                    self._busy_until_s = time.monotonic() + duration_s + BUSY_S
                if rate:
                    ended.wait(duration_s - (time.monotonic() - started_s))
        finally:
            self._close_fetcher()

    # --- partitions ---

    def _take_started(self) -> None:
        try:
            while True:
                self._begin(self._started.get(block=not self._partitions, timeout=WAIT_S))
        except Empty:
            return

    def _begin(self, partition: MirroredPartition) -> None:
        key = partition.key
        assert partition.offset is not None
        self._drop(key)
        self._partitions[key] = partition
        self._topics.add(key.topic)
        if self._fetcher is None:
            self._fetcher = Fetcher(
                self._source,
                self._topics,
                is_committed=True,
                on_outage=_raise_outage,
                on_failure=self._fail,
                size=self._size,
            )
        offset = max(partition.offset, partition.skip_offset)
        if offset > partition.offset:
            self._chunks[key] = Chunk(key, partition.offset, offset, offset)
        if partition.unconfirmed is not None:
            offset = partition.unconfirmed.offset
        self._fetcher.seek(key, offset, partition.topic.source.topic_id)

    def _sweep(self) -> None:
        """Stop fetching the partitions whose topic has stopped, or whose position is wrong."""
        if time.monotonic() - self._swept_s < WAIT_S:
            return
        self._swept_s = time.monotonic()
        for key, partition in list(self._partitions.items()):
            if not partition.topic.is_active or partition.is_target_short:
                self._drop(key)
                partition.is_copied = False
        self._topics.intersection_update({key.topic for key in self._partitions})

    def _drop(self, key: TopicPartition) -> MirroredPartition | None:
        self._chunks.pop(key, None)
        partition = self._partitions.pop(key, None)
        if partition is not None and self._fetcher is not None:
            self._fetcher.drop(key)
        return partition

    def _fail(self, key: TopicPartition, error: ClientError, where: str = "source") -> None:
        if (partition := self._drop(key)) is None:
            return
        if isinstance(error, SessionEnded):
            # The surveyor starts it again without a backoff, and its last record is compared.
            partition.is_copied = False
            return
        if isinstance(error, Stop):
            if error.reason is Reason.DIVERGED:
                error.found = partition.divergence(partition.unconfirmed)
            partition.topic.stop_at(error)
        partition.fail(error, where)

    def _fail_all(self, error: ClientError) -> None:
        self._close_fetcher()
        for key in list(self._partitions):
            self._fail(key, error)

    def _close_fetcher(self) -> None:
        if self._fetcher is not None:
            self._fetcher.close()
        self._fetcher = None

    # --- fetching ---

    def _gather(self) -> None:
        """Wait for the next response, and take all that have arrived. Raises ClientError."""
        self._sweep()
        self._take_started()
        wait_s = 0 if self._chunks else WAIT_S
        while self._fetcher is not None and self._partitions:
            fetched = self._fetcher.next(wait_s)
            if fetched is None:
                return
            wait_s = 0
            try:
                self._take(self._partitions[fetched.key], fetched)
            except ClientError as error:
                self._fail(fetched.key, error)
            if self._chunk_bytes >= min(self._size.bytes_max, WRITE_BYTES_MAX):
                return

    def _take(self, partition: MirroredPartition, fetched: Fetched) -> None:
        """Raises ClientError if the partition can't continue."""
        if isinstance(fetched, Batches):
            self._take_batches(partition, fetched)
        elif isinstance(fetched, End):
            self._confirm(partition, [], end_offset=fetched.offset)
            if partition.key not in self._chunks:
                partition.succeed()
        elif isinstance(fetched, Gap):
            source = partition.topic.source
            # A mirror topic has no markers and aborted records, even after its promotion.
            if not source.compacts and not source.moves:
                offsets = offsets_text(fetched.offsets.start, fetched.offsets.stop)
                self._warn(f"{fetched.key}: the source has no offsets {offsets}, as if compacted")
        elif isinstance(fetched, Unreadable):
            raise ClientError(f"{fetched.problem}, for {duration_text(fetched.duration_s)}")
        elif isinstance(fetched, Lost) and fetched.end is not None:
            raise diverged(partition.key, f"was truncated at offset {fetched.end}")
        else:
            # The surveyor finds the cause when it compares the source's offsets with the position.
            raise ClientError("it no longer has the next offset")

    def _take_batches(self, partition: MirroredPartition, fetched: Batches) -> None:
        key = partition.key
        assert partition.offset is not None
        offset = partition.offset
        chunk = self._chunks.get(key) or Chunk(key, offset, offset, offset)
        found = fetched.committed()
        if partition.unconfirmed is not None:
            again = [LastRecord.of(record) for record in fetched.checked(partition.offset)]
            self._confirm(partition, again, end_offset=found.end_offset)
        if found.end_offset <= chunk.end_offset:
            return

        if found.compacted_offset >= chunk.end_offset:
            self._check_tombstones(partition)
        batches: list[Batch] = [
            (header, batch)
            for header, batch in found.batches
            if header.end_offset > chunk.end_offset
        ]
        self._chunks[key] = chunk._replace(
            end_offset=found.end_offset, batches=[*chunk.batches, *batches]
        )
        self._chunk_bytes += found.size_bytes

    def _confirm(
        self, partition: MirroredPartition, records: list[LastRecord], *, end_offset: Offset
    ) -> None:
        """Compare the source's records below the position with the target's last record.

        `records` are those of one response, which ends at `end_offset`. Raises Stop.
        """
        last = partition.unconfirmed
        if last is None:
            return
        assert partition.offset is not None
        compacts = partition.topic.source.compacts
        # Each cluster compacts at its own pace, so either may lack a record of the other.
        others = [
            each
            for each in records
            if each != last and (each.offset == last.offset or not compacts)
        ]
        partition.is_last_seen |= last in records
        is_complete = end_offset >= partition.offset
        found = next(iter(others), last if partition.is_last_seen or not is_complete else None)
        if isinstance(partition.check(tail=Tail(found, compacts)), Loss):
            problem = f"has other records than the target at offset {last.offset}"
            raise diverged(partition.key, problem)
        if is_complete:
            partition.unconfirmed = None

    def _check_tombstones(self, partition: MirroredPartition) -> None:
        """Raise Stop if compaction may have removed the tombstone of a copied record."""
        topic = partition.topic
        verdict = partition.check(now_ms=wall_ms(), is_unread_compacted=partition.has_records)
        if not isinstance(verdict, Loss):
            return
        behind_ms = wall_ms() - max(topic.caught_up_ms, partition.complete_ms or 0)
        lag = f"the mirror was {duration_text(behind_ms / 1000)} behind, which is"
        if topic.caught_up_ms == LONG_AGO_MS:
            lag = "the mirror has been behind, or a clock has been wrong, by"
        problem = (
            f"{partition.key}: {lag} more than the source's delete.retention.ms, and compaction "
            "has removed records meanwhile. Keys that were deleted could stay on the target"
        )
        position = (partition.key, partition.offset, partition.last_timestamp_ms)
        incident = Incident(event_of("tombstones", topic.source.origin, position))
        stop = Stop(Reason.TOMBSTONES, partition.key.partition, problem, incident)
        stop = topic.accepted_tombstones or stop
        if not self._options.accepts(stop.doubt(topic.source.name)):
            raise stop
        self._note_gap(partition.key.topic, verdict.problem)

    # --- writing ---

    def _write(self) -> None:
        chunks = list(self._chunks.values())
        self._chunks = {}
        self._chunk_bytes = 0
        if not chunks:
            return
        obstacles: dict[TopicPartition, ClientError] = {}
        try:
            self._before_write()
            chunks = self._safe_chunks(chunks, obstacles)
            errors = self._target.write(chunks) if chunks else {}
        except PossibleLoss:
            raise
        except ClientError as error:
            errors = {chunk.key: error for chunk in chunks}
        for chunk in chunks:
            if chunk.key in errors:
                self._fail(chunk.key, errors[chunk.key], "target")
            else:
                self._advance(self._partitions[chunk.key], chunk)
        for key, obstacle in obstacles.items():
            if isinstance(obstacle, Obstacle) and self._options.until_end:
                raise Obstacle(f"{key}: {obstacle}")
            # The partition tries again, and so continues as soon as the target has the schema.
            self._fail(key, ClientError(str(obstacle)), "target")

    def _safe_chunks(
        self, chunks: list[Chunk], obstacles: dict[TopicPartition, ClientError]
    ) -> list[Chunk]:
        """Return what may be written, and add the reasons for the rest to `obstacles`."""
        safe = []
        for chunk in chunks:
            try:
                part, obstacle = self._safe_part(chunk)
            except ClientError as error:
                obstacles[chunk.key] = error
                continue
            if obstacle is not None:
                obstacles[chunk.key] = obstacle
            if obstacle is None or part.batches:
                safe.append(part)
        return safe

    def _advance(self, partition: MirroredPartition, chunk: Chunk) -> None:
        if chunk.batches:
            first, _ = chunk.batches[0]
            last, _ = chunk.batches[-1]
            skipped_count = min(max(chunk.first_offset - first.base_offset, 0), first.record_count)
            self.copied_count += sum(header.record_count for header, _ in chunk.batches)
            self.copied_count -= skipped_count
            partition.has_records = True
            partition.note_last_timestamp(last.max_timestamp_ms)
            self._warn_of_expiry(partition.topic, first.max_timestamp_ms)
        partition.offset = chunk.end_offset
        partition.succeed()

    def _warn_of_expiry(self, topic: MirroredTopic, time_ms: int) -> None:
        if topic.follows_retention:
            return  # The records have expired at the source, too. Its oldest ones often have.
        if text := self._expiry_watch.warning(topic.target_name, time_ms, self._target_configs):
            self._warn(f"on the target, {text}, or change the mirror's --topic-config")


def _raise_outage() -> None:
    raise Unreachable("no broker answers")
