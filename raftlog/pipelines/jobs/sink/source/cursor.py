"""The position of a sink in its topic, and the facts that `pipeline.positions.check` needs.

A restore or an unclean election can remove records, and new records then reuse their offsets. Two
records with the same offset and leader epoch are the same record. So the cursor keeps the epoch
before each offset, and asks the leader where that epoch ends (KIP-320). It does so at each start,
and whenever the next records have another epoch. pipelines/tables/last_records.py covers repeated
epochs.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping
from contextlib import closing
from functools import cached_property
from typing import Final

import pyarrow as pa

from raftlog.base.ids import TopicId, TopicPartition
from raftlog.clients.connection.errors import ClientError, NotAuthorized, Refused, Unreachable
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.job_state.positions import Loss, Position, Retention, Source, check
from raftlog.pipelines.jobs.missed_events import first_ends_of
from raftlog.pipelines.jobs.runtime.work import PossiblyStale, Stopped
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.last_records import last_records_of, tails_of
from raftlog.pipelines.tables.scan import BYTES_MAX, ROWS_MAX, Chunk, Offsets, Scanner, Topic

from ..stores.layout import FirstCopy
from ..stores.store import LastRecord, State, wall_ms

type Losses = dict[int, Loss]  # By partition.

# The table's copy of `complete_ms` may be older by this fraction of the time that a delete stays.
STORED_AGE_SHARE: Final = 0.1
STORED_AGE_MS_MIN: Final = 60_000


class ScanEvents(Events):
    """Turns the events of the scanner into warnings and exceptions of the sink."""

    def __init__(self, warn: Callable[[str], None], on_poll: Callable[[], None]) -> None:
        self._warn = warn
        self._on_poll = on_poll
        self.is_stopped: Callable[[], bool] = lambda: False

    def polling(self) -> None:
        if self.is_stopped():
            raise Stopped
        self._on_poll()

    def gap(self, problem: str) -> None:
        raise PossiblyStale(problem)  # The next look at the topic finds what is missing.

    def warn(self, problem: str) -> None:
        self._warn(problem)


class Cursor:
    """Reads one topic. The methods raise ClientError."""

    scanner: Scanner  # See `open`.

    def __init__(
        self, client: TableClient, topic: str, events: ScanEvents, *, until_end: bool
    ) -> None:
        self.client = client
        self.events = events
        self.topic = client.find(topic)
        self.found_ms = wall_ms()  # About when the current end offsets were fetched.
        self.chunk_bytes_max = BYTES_MAX
        # True if the leaders have confirmed the position since the last load or outage.
        self.is_checked = False
        self._end = self.topic if until_end else None
        self._former_ids: set[TopicId] = set()
        # Where the topic ended when this sink created the table. Its first copy ends there.
        self.first_ends: dict[int, int] = {}
        self.restart({})

    # --- the topic ---

    @property
    def topic_id(self) -> str:
        return str(self.topic.id)

    def open(self) -> closing[Scanner]:
        self.scanner = Scanner(self.client.session(), self.topic, self.events)
        return closing(self.scanner)

    def look(self) -> Topic:
        """Return the topic as it is now."""
        if self._end is None:
            self.found_ms = wall_ms()
        try:
            found = self.client.find(self.topic.name)
        except Refused:
            raise
        except ClientError as error:  # A partition has no leader, for example.
            raise Unreachable(str(error)) from None
        if found.id in self._former_ids:
            raise PossiblyStale(f"{found.name}: a broker still has the topic that was deleted")
        return found

    def switch_to(self, topic: Topic) -> None:
        """Take a topic that was created again. It needs another call of `open`."""
        self._former_ids.add(self.topic.id)
        self.topic = topic
        self._end = self._end and topic
        self.first_ends = {}

    def warn_of_hidden(self) -> None:
        """Warn if the end of a single run is before an open transaction."""
        self.client.warn_of_hidden([self._end or self.topic], self.events.warn)

    def first_copy(self) -> FirstCopy | None:
        """Return what a new table that appends must store about its first copy."""
        ends = first_ends_of(self.client, self.topic)
        return FirstCopy(self.topic_id, ends) if ends else None

    def starts(self) -> dict[int, int]:
        return {partition: each.start for partition, each in self.topic.offsets.items()}

    def skip_deleted_start(self) -> None:
        """Let a new table begin where the topic begins after the check of its types."""
        offsets = self.client.retained(self.topic, self.topic.offsets, self.events.warn)
        self.topic = self.topic._replace(offsets=offsets)

    @cached_property
    def _retention(self) -> Retention:
        try:
            return Retention.of(self.client.topic_configs(self.topic.name))
        except NotAuthorized:
            self.events.warn(
                f"{self.topic.name}: without DESCRIBE_CONFIGS on it, "
                "the sink can't notice deletes that compaction removes during a long pause, "
                "and does not erase deleted values from old files and bad records"
            )
            return Retention()

    # --- the position ---

    def restart(self, offsets: dict[int, int]) -> None:
        """Begin at these offsets, with nothing read before them."""
        self.offsets = offsets  # The records before them are committed or buffered.
        self.epochs: dict[int, int] = {}
        self.last_records: dict[int, LastRecord] = {}
        self.complete_ms = wall_ms()  # The sink began then, or has read all that the topic had.

    def resume(self, state: State) -> None:
        self.offsets = dict(state.offsets) or self.starts()
        self.epochs = dict(state.epochs)
        self.last_records = dict(state.last_records)
        self.complete_ms = state.complete_ms
        self.is_checked = False

    def seek(self, partition: int, offset: int) -> None:
        self.offsets[partition] = offset
        self.epochs.pop(partition, None)
        self.last_records.pop(partition, None)

    def unread(self, *limits: Mapping[int, int]) -> Offsets:
        """Return the offsets to read. Each of the `limits` has earlier ends of some partitions."""
        unread = {}
        for partition in self.topic.offsets:
            end = (self._end or self.topic).offsets.get(partition, range(0)).stop
            end = min([end, *(each.get(partition, end) for each in limits)])
            unread[partition] = range(self.offsets.setdefault(partition, 0), end)
        return unread

    def chunks(
        self, offsets: Offsets, rows_max: int = ROWS_MAX, part_bytes: int | None = None
    ) -> closing[Generator[Chunk]]:
        return closing(
            self.scanner.chunks(
                offsets, rows_max=rows_max, bytes_max=self.chunk_bytes_max, part_bytes=part_bytes
            )
        )

    def advance(self, raw: pa.RecordBatch, covered: Offsets | None = None) -> None:
        """Move past a chunk, or without `covered` past its first records."""
        last_records = last_records_of(raw)
        self.last_records |= last_records
        covered = covered or {n: range(last.offset + 1) for n, last in last_records.items()}
        for partition, each in covered.items():
            self.offsets[partition] = each.stop
            self.epochs.pop(partition, None)
            if (epoch := self.scanner.epoch_before(partition, each.stop)) is not None:
                self.epochs[partition] = epoch

    def is_worth_storing(self, stored_ms: int) -> bool:
        """True if an idle sink should commit `complete_ms`, so that its next start is not late."""
        age_ms = self.complete_ms - stored_ms
        if age_ms < STORED_AGE_MS_MIN or self._retention.deletes_ms is None:
            return False
        return age_ms > STORED_AGE_SHARE * self._retention.deletes_ms

    # --- checks ---

    def positions_to_check(self) -> dict[int, Position]:
        """Return the positions, with only those facts that are worth a request in this step."""
        positions = {}
        for n, kept in self.topic.offsets.items():
            offset = self.offsets.get(n, 0)
            epoch = None if self.is_checked and offset <= kept.stop else self.epochs.get(n)
            # The client retries a short outage silently, so also check before any new records.
            last = None if self.is_checked and offset == kept.stop else self.last_records.get(n)
            positions[n] = Position(offset, epoch=epoch, last=last)
        return positions

    def positions_before_new_epochs(self, covered: Offsets) -> dict[int, Position]:
        """Return the positions after which a chunk has records of another epoch."""
        return {
            n: Position(self.offsets[n], epoch=self.epochs[n])
            for n, each in covered.items()
            if n in self.epochs and self.scanner.epoch_before(n, each.stop) != self.epochs[n]
        }

    def replaced_before(self, positions: Mapping[int, Position]) -> Losses:
        """Check that the topic still has the records that were read before these positions."""
        epochs = {n: each.epoch for n, each in positions.items() if each.epoch is not None}
        epoch_ends = self.client.epoch_ends(self.topic.name, epochs)
        tails = tails_of(self.scanner, self.topic, positions)
        losses = {}
        for n, position in positions.items():
            key = TopicPartition(self.topic.name, n)
            written = range(self.topic.offsets.get(n, range(0)).stop)
            source = Source(key, written, epoch_end=epoch_ends.get(n), tail=tails.get(n))
            if isinstance(verdict := check(position, source), Loss):
                losses[n] = verdict
            elif n in epoch_ends and epoch_ends[n].epoch < epochs[n]:
                self.events.warn(
                    f"{key}: the leader does not know the leader epoch of the table's last record. "
                    "An unclean election may have replaced records, or compaction has removed it"
                )
        return losses

    def removed_unread(self, *, is_compacted: bool = False) -> Losses:
        """Check that the topic has the unread records, or at least the deletes among them."""
        retention = self._retention if is_compacted else Retention()
        losses = {}
        for n, kept in self.topic.offsets.items():
            position = Position(
                min(self.offsets.get(n, 0), kept.stop), caught_up_ms=self.complete_ms
            )
            key = TopicPartition(self.topic.name, n)
            is_hit = is_compacted and self.scanner.is_compacted(
                {n: range(position.offset, kept.stop)}
            )
            source = Source(key, kept, retention=retention, is_unread_compacted=is_hit)
            if isinstance(verdict := check(position, source, now_ms=wall_ms()), Loss):
                losses[n] = verdict
        return losses
