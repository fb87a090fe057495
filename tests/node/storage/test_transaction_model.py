"""Transactions in a log compared with a simple model: the history of all batches that were written.

Producers write and end transactions while segments roll and are compacted, the log is truncated and
its old part deleted, and the process restarts, crashes or loses power. A consumer of committed
records must see the right ones at any time.
"""

from __future__ import annotations

import random
from typing import NamedTuple

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule
from storage_helpers import T0, ManualClock, config_of, new_log, open_log, run

from raftlog.base.protocol.batches import (
    Record,
    decode_batch,
    encode_batch,
    iterate_batches,
    parse_header,
)
from raftlog.base.protocol.control_records import ControlType, control_type_of, encode_end_marker
from raftlog.node.storage.compaction.compaction_round import CompactionRound, assess
from raftlog.node.storage.log.appending import AppendOrigin
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.markers import end_marker
from raftlog.testing.simulation.memory_files import MemoryFiles

pytestmark = pytest.mark.failover

PRODUCERS = st.integers(1, 2)
KEYS = st.lists(st.sampled_from([b"a", b"b", b"c"]), min_size=1, max_size=3)
RETENTION_MS = 100


class Written(NamedTuple):
    """A batch of the history. `committed` is None unless it is an end marker."""

    offset: int
    end_offset: int
    producer_id: int = -1
    committed: bool | None = None


class NoPace:
    async def spend(self, size_bytes: int) -> None: ...


class TransactionMachine(RuleBasedStateMachine):
    @initialize(index_interval_bytes=st.sampled_from([0, 4096]))
    def begin(self, index_interval_bytes: int) -> None:
        self.files = MemoryFiles()
        self.clock = ManualClock()
        config = {
            "segment_bytes": 400,
            "index_interval_bytes": index_interval_bytes,
            "delete_retention_ms": RETENTION_MS,
        }
        self.config = config_of(cleanup_policy=("compact", "delete"), **config)
        self.log: Log = new_log(self.files, clock=self.clock, **config)
        self.log.reconfigure(self.config)
        self.high_watermark = 0
        self.compacted_end = 0  # Compaction has removed nothing from here on.
        self.history: list[Written] = []

    def _append(self, records: bytes, producer_id: int = -1, committed: bool | None = None) -> None:
        header = parse_header(records)
        verification = None
        if header.is_transactional and not header.is_control:
            verification = self.log.producers.begin_verification(
                producer_id,
                epoch=header.producer_epoch,
                sequence=header.base_sequence,
                transaction_version=0,
                now_ms=0,
            )
        appended = self.log.append_as_leader(
            records,
            leader_epoch=0,
            now_ms=T0,
            origin=AppendOrigin.COORDINATOR,
            verification=verification,
        )
        self.history.append(
            Written(appended.first_offset, appended.end_offset, producer_id, committed)
        )

    @rule(producer=PRODUCERS, keys=KEYS)
    def write(self, producer: int, keys: list[bytes]) -> None:
        state = self.log.producers.get(producer)
        epoch, sequence = (0, 0) if state is None else (state.epoch, state.last_sequence + 1)
        records = [Record(0, T0, key, b"v%d" % self.log.log_end_offset) for key in keys]
        self._append(
            encode_batch(
                records,
                producer_id=producer,
                producer_epoch=epoch,
                base_sequence=sequence,
                transactional=True,
            ),
            producer,
        )

    @rule(producer=PRODUCERS, committed=st.booleans(), bumped=st.booleans())
    def end(self, producer: int, committed: bool, bumped: bool) -> None:
        state = self.log.producers.get(producer)
        epoch = (0 if state is None else state.epoch) + bumped
        self._append(
            encode_end_marker(
                producer, epoch, committed=committed, coordinator_epoch=0, timestamp_ms=T0
            ),
            producer,
            committed,
        )

    @rule(keys=KEYS)
    def write_without_a_transaction(self, keys: list[bytes]) -> None:
        self._append(encode_batch([Record(0, T0, key, b"v" * 40) for key in keys]))

    @precondition(lambda self: self.log.log_end_offset > self.high_watermark)
    @rule(data=st.data())
    def commit(self, data: st.DataObject) -> None:
        self.high_watermark = data.draw(st.integers(self.high_watermark, self.log.log_end_offset))
        self.log.producers.committed(self.high_watermark)

    @rule()
    def roll(self) -> None:
        self.log.roll()

    @rule()
    def flush(self) -> None:
        run(self.log.flush())

    @rule(wait_ms=st.sampled_from([0, RETENTION_MS]), map_bytes_max=st.sampled_from([1, 1 << 20]))
    def compact(self, wait_ms: int, map_bytes_max: int) -> None:
        self.clock.now_ms += wait_ms
        before = self._table()
        stable_offset = self._stable_offset(self.high_watermark)
        dirt = run(
            assess(
                self.log, cleaned_offset=0, stable_offset=stable_offset, now_ms=self.clock.wall_ms()
            )
        )
        if dirt.dirty_bytes:
            run(
                CompactionRound(
                    self.log,
                    dirt,
                    files=self.files,
                    clock=self.clock,
                    throttle=NoPace(),
                    map_bytes_max=map_bytes_max,
                ).run()
            )
            assert self._table() == before
            self.compacted_end = max(self.compacted_end, stable_offset)

    @rule(data=st.data(), deep=st.booleans())
    def truncate(self, data: st.DataObject, deep: bool) -> None:
        """Usually only what is not committed is cut, but not after an unclean election."""
        start = self.log.segments.bases[0] if deep else self.high_watermark
        first = self.log.segments.bases[0]
        end = self.log.log_end_offset
        left = {
            header.base_offset
            for segment, _ in self.log.segments.with_ends(end)
            for header, _ in segment.batches_from(first)
        }
        # The model can't tell whether a transaction is open again if compaction has removed its
        # batches, and the cut removes its marker.
        offsets = [
            offset for offset in range(start, end + 1) if set(self._open(offset).values()) <= left
        ]
        self.log.truncate_to(data.draw(st.sampled_from(offsets or [end])))
        self._shortened()

    @rule(data=st.data())
    def delete(self, data: st.DataObject) -> None:
        self.log.advance_log_start(
            data.draw(st.integers(self.log.local_start_offset, self.high_watermark))
        )
        self.log.delete_old_segments(T0, self.high_watermark)

    @rule()
    def restart(self) -> None:
        run(self.log.close())
        self._reopen(clean_shutdown=True)

    @rule()
    def kill(self) -> None:
        self.log.abandon()
        self._reopen()

    @rule(seed=st.integers(0, 2**32))
    def lose_power(self, seed: int) -> None:
        self.log.abandon()
        self.files.crash(random.Random(seed))
        durable_end = self.log.flusher.recovery_point
        self._reopen()
        # What is above the recovery point may be lost, and what was truncated may be back.
        self.history = [written for written in self.history if written.end_offset <= durable_end]
        bases = self.log.segments.bases
        end_offset = self.log.log_end_offset
        for segment, _ in self.log.segments.with_ends(end_offset):
            for header, batch in segment.batches_from(bases[0]):
                if header.base_offset >= (
                    self.history[-1].end_offset if self.history else bases[0]
                ):
                    marker = end_marker(header, batch)
                    committed = None if marker is None else marker.committed
                    self.history.append(
                        Written(
                            header.base_offset, header.end_offset, header.producer_id, committed
                        )
                    )

    def _reopen(self, *, clean_shutdown: bool = False) -> None:
        self.log = open_log(
            self.files,
            config=self.config,
            clock=self.clock,
            recovery_point=self.log.flusher.recovery_point,
            log_start_offset=self.log.local_start_offset,
            clean_shutdown=clean_shutdown,
        )
        self._shortened()
        # What ended above it before the start is not known any more.
        self.high_watermark = self.log.log_end_offset

    def _shortened(self) -> None:
        self.history = [
            written for written in self.history if written.end_offset <= self.log.log_end_offset
        ]
        self.high_watermark = min(self.high_watermark, self.log.log_end_offset)
        self._forget_compacted()

    def _forget_compacted(self) -> None:
        """A transaction is open again if its marker is cut.

        The log need not know of those of its batches that compaction has removed.
        """
        first = self.log.segments.bases[0]
        end = self.log.log_end_offset
        starts = self.log.producers.transactions.starts
        stored = {
            header.base_offset
            for segment, _ in self.log.segments.with_ends(end)
            for header, _ in segment.batches_from(first)
        }
        self.history = [
            written
            for place, written in enumerate(self.history)
            if written.offset in stored
            or written.offset >= self.compacted_end
            or not (
                self._is_open(place, end)
                and first <= written.offset < starts.get(written.producer_id, end)
            )
        ]

    # --- the model --------------------------------------------------------------------------------

    def _is_open(self, place: int, end_offset: int) -> bool:
        """Return whether the transaction of a batch has no marker below `end_offset`."""
        written = self.history[place]
        return not any(
            later.committed is not None
            and later.producer_id == written.producer_id
            and later.offset < end_offset
            for later in self.history[place:]
        )

    def _open(self, end_offset: int) -> dict[int, int]:
        """Return where the transactions begin that are open at `end_offset`, as far as their
        batches are left.
        """
        found: dict[int, int] = {}
        for place, written in enumerate(self.history):
            is_part = (
                written.producer_id >= 0
                and written.committed is None
                and self.log.segments.bases[0] <= written.offset < end_offset
            )
            if is_part and self._is_open(place, end_offset):
                found.setdefault(written.producer_id, written.offset)
        return found

    def _stable_offset(self, mark: int) -> int:
        return max(self.log.producers.transactions.stable_offset(mark), self.log.local_start_offset)

    def _hidden(self) -> set[int]:
        """Return the offsets of all batches whose transaction was aborted."""
        outcomes: dict[int, bool] = {}
        hidden = set()
        for written in reversed(self.history):
            if written.committed is not None:
                outcomes[written.producer_id] = written.committed
            elif written.producer_id >= 0 and not outcomes.get(written.producer_id, True):
                hidden.add(written.offset)
        return hidden

    def _consume(
        self, start_offset: int, size_bytes_max: int
    ) -> tuple[list[int], list[Record], int]:
        """Read committed records as Kafka's consumers do.

        Return the batches' offsets, the records, and where to go on.
        """
        end_offset = self._stable_offset(self.high_watermark)
        data = run(
            self.log.read_cold(
                start_offset,
                size_bytes_max=size_bytes_max,
                end_offset=end_offset,
                minimum_one_batch=True,
            )
        )
        aborted = sorted(self.log.aborted_in(data), key=lambda item: item[1]) if len(data) else []
        ignored: set[int] = set()
        offsets = []
        records = []
        for header, batch in iterate_batches(data):
            start_offset = header.end_offset
            while aborted and aborted[0][1] <= header.last_offset:
                ignored.add(aborted.pop(0)[0])
            if header.is_control:
                if (
                    header.record_count
                    and control_type_of(decode_batch(batch)[0]) == ControlType.ABORT
                ):
                    ignored.discard(header.producer_id)
            elif header.record_count and not (
                header.is_transactional and header.producer_id in ignored
            ):
                offsets.append(header.base_offset)
                records += decode_batch(batch)
        return offsets, records, start_offset

    def _table(self) -> dict[bytes | None, int]:
        """Return the offset of the last committed record of each key."""
        offset = self.log.local_start_offset
        found = {}
        while offset < self._stable_offset(self.high_watermark):
            _, records, following = self._consume(offset, 1 << 20)
            found |= {record.key: record.offset for record in records}
            if following == offset:
                break
            offset = following
        return found

    # --- what must be true ------------------------------------------------------------------------

    @invariant()
    def open_transactions_as_the_model(self) -> None:
        starts = self.log.producers.transactions.starts
        left = self._open(self.log.log_end_offset)
        assert list(starts.values()) == sorted(starts.values())
        assert left.keys() <= starts.keys()
        # If the beginning was deleted, a start after a crash finds a later one.
        for producer_id, start in starts.items():
            assert start == left.get(producer_id) or start < self.log.segments.bases[0]
        assert dict(starts) == {
            producer_id: state.transaction_start
            for producer_id, state in self.log.producers.all()
            if state.transaction_start is not None
        }

    @invariant()
    def stable_offsets_as_the_model(self) -> None:
        for mark in range(
            max(self.high_watermark, self.log.segments.bases[0]), self.log.log_end_offset + 1
        ):
            stable_offset = self.log.producers.transactions.stable_offset(mark)
            assert (
                stable_offset == min([*self._open(mark).values(), mark])
                or stable_offset < self.log.segments.bases[0]
            )

    @invariant()
    def consumers_see_what_is_committed(self) -> None:
        hidden = self._hidden()
        for start_offset in range(
            self.log.local_start_offset, self._stable_offset(self.high_watermark), 3
        ):
            for size_bytes_max in (1, 300, 5000):
                assert not hidden & set(self._consume(start_offset, size_bytes_max)[0])


TestTransactionsAgainstModel = TransactionMachine.TestCase
TestTransactionsAgainstModel.settings = settings(stateful_step_count=40)
