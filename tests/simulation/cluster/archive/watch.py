"""Checks both tiers against all committed batches, which it collects from the replicas' logs.

Shares no code with tiered storage.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, Final

from raftlog.base.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.base.ids import TopicPartition
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.log_segments import LogSegments
from raftlog.ops.chaos.checking.histories import Operation
from tests.simulation.cluster.archive.backup import Backup, differences, read_backup
from tests.simulation.cluster.archive.stored import (
    DELETING,
    FINISHED,
    SUFFIXES,
    Batch,
    batches_in,
    id_in_key,
    segments_in,
    states_in,
)
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.operating.segments import records_in
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.records import last_sequences

METADATA: Final = TopicPartition("__remote_log_metadata", 0)
LOOK_EVERY_S: Final = 0.05
BACKUP_EVERY_S: Final = 3.0
SETTLED_S_MAX: Final = 30.0
RECORD_BYTES_MAX: Final = 80  # With the header of its batch.


def _committed_end(log: Log, marks: Iterable[tuple[Log, int]]) -> int:
    """Return how far a log is committed, by the high watermarks of all replicas that agree with it.

    A follower's own one lags behind, and the leader's file may be cut or gone.
    """
    ends = ((other, min(mark, log.log_end_offset)) for other, mark in marks)
    return max(
        end
        for other, end in ends
        if other is log or log.epochs.epoch_at(end - 1) == other.epochs.epoch_at(end - 1) >= 0
    )


class TierWatch:
    """`retention_bytes` names the topics, with -1 for those that keep everything.

    `deleted` has the offsets of DeleteRecords.

    The `untiered` partitions need no remote segments.
    """

    def __init__(
        self,
        cluster: FragileCluster,
        retention_bytes: Mapping[str, int],
        *,
        untiered: Collection[TopicPartition] = (),
    ) -> None:
        self._untiered = untiered
        self._settings = next(iter(cluster.nodes.values())).settings
        self._cluster = cluster
        self._retention_bytes = retention_bytes
        self.committed: defaultdict[TopicPartition, list[Batch]] = defaultdict(list)
        self.deleted: Counter[TopicPartition] = Counter()
        # Damaged batches are not read. They were copied before the damage.
        self.intact_end_of: Callable[[Any], bytes] = lambda inode: bytes(inode.content)
        self.dropped_count = 0  # Local segments whose records stayed in the log.
        self._states: dict[bytes, int] = {}
        # The objects that a segment had when its deletion began.
        self._doomed: dict[bytes, list[bytes]] = {}
        self._starts: Counter[TopicPartition] = Counter()  # The latest one of any replica.
        # The most records that a replica had above its high watermark.
        self._uncommitted: Counter[TopicPartition] = Counter()
        self._marks: Counter[TopicPartition] = Counter()  # The highest high watermark.
        # Batches of early backups that were committed, but that no intact file had at that time.
        self._unread: set[tuple[TopicPartition, Batch]] = set()
        self._reported: set[str] = set()

    def report(self, checker: str, problem: str) -> None:
        if checker not in self._reported:
            self._reported.add(checker)
            self._cluster.failures.append(
                f"{checker}: at {self._cluster.loop.time():.3f} s {problem}"
            )

    def _replicas(self) -> Iterator[tuple[int, TopicPartition, Log, int]]:
        for node_id, node in self._cluster.nodes.items():
            for name, hosted in (
                () if node.broker is None else node.broker.replicas._hosted.by_name.items()
            ):
                if name.topic in self._retention_bytes or name == METADATA:
                    yield node_id, name, hosted.log, hosted.high_watermark

    def end_of(self, name: TopicPartition) -> int:
        return self.committed[name][-1].end if self.committed[name] else 0

    # --- on the way -------------------------------------------------------------------------------

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        def delete_oldest(right: Any, segments: LogSegments, count: int) -> None:
            self.look()
            for node_id, name, log, _ in self._replicas():
                if log.segments is segments and name != METADATA and count < len(segments):
                    self._check_deletion(node_id, name, log.log_start_offset, segments.bases[count])
            right(segments, count)

        looking = self._cluster.loop.create_task(self._look_regularly())
        try:
            with around(LogSegments, "delete_oldest", delete_oldest):
                yield
        finally:
            looking.cancel()

    async def _look_regularly(self) -> None:
        while True:
            self.look()
            await asyncio.sleep(LOOK_EVERY_S)

    def look(self) -> None:
        replicas = list(self._replicas())
        for node_id, name, log, mark in replicas:
            if self.end_of(name) < log.log_end_offset:
                marks = [(each, own_mark) for _, place, each, own_mark in replicas if place == name]
                self._copy(name, log, _committed_end(log, marks))
            self._uncommitted[name] = max(self._uncommitted[name], log.log_end_offset - mark)
            self._marks[name] = max(self._marks[name], mark)
            if log.log_start_offset > self._starts[name]:
                self._starts[name] = log.log_start_offset
                self._check_start(node_id, name, log.log_start_offset)

    def _copy(self, name: TopicPartition, log: Log, mark: int) -> None:
        """Add the batches that were committed since the last look.

        The files are read in a way that no disk fault sees.
        """
        if not log.local_start_offset <= self.end_of(name) < mark:
            return
        for segment in log.segments.from_offset(self.end_of(name)):
            inodes = (disk._names.get(segment.path()) for disk in self._disks_of(log))
            contents = (self.intact_end_of(inode) for inode in inodes if inode is not None)
            for batch in chain.from_iterable(map(batches_in, contents)):
                if batch.start == self.end_of(name) and batch.end <= mark:
                    self.committed[name].append(batch)
                    if name == METADATA:
                        self._note_states(batch)

    def _note_states(self, batch: Batch) -> None:
        for segment_id, state in states_in(batch):
            if self._states.get(segment_id, 0) < state == DELETING:
                self._doomed[segment_id] = [
                    content
                    for key, content in self._cluster.store.objects.items()
                    if id_in_key(segment_id) in key
                ]
            self._states[segment_id] = max(state, self._states.get(segment_id, 0))

    def _disks_of(self, log: Log) -> list[Any]:
        return [
            self._cluster.disks[node_id] for node_id, _, each, _ in self._replicas() if each is log
        ]

    def _check_start(self, node_id: int, name: TopicPartition, start: int) -> None:
        """Records above the high watermark count for `retention.bytes`, as in Kafka."""
        left_bytes = (
            sum(len(batch.content) for batch in self.committed[name] if batch.end > start)
            + self._uncommitted[name] * RECORD_BYTES_MAX
        )
        if (
            start > self.deleted[name]
            and not 0 <= self._retention_bytes.get(name.topic, -1) <= left_bytes
        ):
            self.report(
                "start beyond retention",
                (
                    f"{name} begins at {start} on node {node_id}, "
                    f"which leaves {left_bytes} bytes at most"
                ),
            )

    def _archived(self, name: TopicPartition) -> set[Batch]:
        """Return the batches of the segments with a committed upload and no missing object."""
        segments = segments_in(self._cluster.store.objects, *name)
        whole = (
            objects
            for segment_id, objects in segments.items()
            if self._states.get(segment_id) == FINISHED and objects.keys() == SUFFIXES
        )
        return {batch for objects in whole for batch in batches_in(objects["log"])}

    def _check_deletion(
        self, node_id: int, name: TopicPartition, start: int, local_start: int
    ) -> None:
        archived = self._archived(name)
        self.dropped_count += start < local_start
        for batch in self.committed[name]:
            if self._starts[name] < batch.end <= local_start and batch not in archived:
                self.report(
                    "deleted before its copy",
                    (
                        f"node {node_id} deletes {name} below {local_start}, "
                        f"but the archive lacks offset {batch.start}"
                    ),
                )

    def check_fetched(self, name: TopicPartition, offset: int, content: bytes) -> None:
        """A fetch returns the committed batches from its offset on, unchanged and without a gap."""
        self.look()
        fetched = list(batches_in(content))
        expected = [batch for batch in self.committed[name] if batch.end > offset]
        if any(one != other for one, other in zip(fetched, expected, strict=False)):
            self.report(
                "wrong records",
                f"a fetch of {name} at {offset} got {[batch[:3] for batch in fetched]}",
            )

    def check_out_of_range(self, name: TopicPartition, offset: int) -> None:
        self.look()
        if self._starts[name] <= offset < self.end_of(name):
            self.report(
                "record unreadable",
                (
                    f"offset {offset} of {name} is out of range, "
                    f"but the log begins at {self._starts[name]}"
                ),
            )

    async def _read_backup(self) -> Backup:
        return await read_backup(self._cluster.store, self._settings)

    async def check_early_backups(self, *, until_s: float) -> None:
        """A restore at any moment gives committed batches without a gap.

        It begins no later than the log, unless it reports a loss.
        """
        while self._cluster.loop.time() + BACKUP_EVERY_S < until_s:
            await asyncio.sleep(BACKUP_EVERY_S)
            # The store has no whole state yet.
            with contextlib.suppress(ObjectMissing, ObjectDamaged):
                backup = await self._read_backup()
                self.look()
                for name, found in backup.logs.items():
                    if name.topic not in self._retention_bytes:
                        continue
                    expected = [
                        batch
                        for batch in self.committed.get(name, ())
                        if found.start < batch.end <= found.end
                    ]
                    # Later records may have been deleted before their upload.
                    if found.restore_point_end is not None:
                        deleted = range(found.restore_point_end + 1, self._starts[name] + 1)
                        expected = [
                            batch
                            for batch in expected
                            if batch.end not in deleted or batch in found.batches
                        ]
                    unread = range(self.end_of(name) + 1, self._marks[name] + 1)
                    later = [batch for batch in found.batches if batch.end in unread]
                    self._unread |= {(name, batch) for batch in later}
                    expected += later
                    is_late = found.start > self._starts[name] and not any(
                        loss.startswith(f"{name}:") for loss in backup.losses
                    )
                    if found.batches != expected or is_late:
                        self.report(
                            "wrong early backup",
                            (
                                f"a restore gives {name} from {found.start} to {found.end} in "
                                f"{len(found.batches)} batches"
                            ),
                        )

    # --- the end ----------------------------------------------------------------------------------

    async def check_end(self) -> None:
        """Check the final state of both tiers.

        All records reach the archive, and everything else leaves it. Each replica knows the epochs
        and producers of both tiers.
        """
        deadline_s = self._cluster.loop.time() + SETTLED_S_MAX
        while (unsettled := dict(self._unsettled())) and self._cluster.loop.time() < deadline_s:  # noqa: ASYNC110 - no single event tells
            await asyncio.sleep(0.5)
        for checker, problem in unsettled.items():
            self.report(checker, problem)
        for name, batch in sorted(self._unread):
            if batch not in self.committed[name]:
                self.report("wrong early backup", f"a restore gave {name} the batch {batch[:3]}")
        for node_id, name, log, mark in self._replicas():
            batches = [
                batch
                for batch in self.committed[name]
                if batch.start >= log.log_start_offset and batch.end <= mark
            ]
            if wrong := [
                batch[:3] for batch in batches if log.epochs.epoch_at(batch.start) != batch.epoch
            ]:
                self.report(
                    "epoch forgotten",
                    (
                        f"{name} on node {node_id} has the epochs {log.epochs.entries()}, "
                        f"and the batch {wrong[0]}"
                    ),
                )
            for producer_id, (last_offset, _) in last_sequences(
                b"".join(batch.content for batch in batches)
            ).items():
                state = log.producers.get(producer_id)
                if state is None or (state.batches and state.batches[-1].last_offset < last_offset):
                    self.report(
                        "producer forgotten",
                        (
                            f"{name} on node {node_id} lacks offset {last_offset} of "
                            f"producer {producer_id}"
                        ),
                    )

    async def check_backup(self) -> None:
        """Check a restore once the archive has caught up.

        It must give the committed batches of each partition, from its leader's start offset on.
        """
        cluster = self._cluster
        deadline_s = cluster.loop.time() + SETTLED_S_MAX
        while True:
            self.look()
            leaders = (
                each
                for each in self._replicas()
                if each[1] != METADATA and cluster.newest.partition(each[1]).leader == each[0]
            )
            starts = {name: log.log_start_offset for _, name, log, _ in leaders}
            try:
                backup = await self._read_backup()
                problem = next(differences(backup, self.committed, starts), None)
            except StoreError as error:
                problem = str(error)
            if problem is None and len(starts) == len(self.committed) - 1:
                return
            if cluster.loop.time() >= deadline_s:
                self.report("wrong backup", problem or "a partition has no leader")
                return
            await asyncio.sleep(BACKUP_EVERY_S)

    def check_acknowledged(self, operations: Iterable[Operation]) -> None:
        """Each acknowledged record is among the batches that all fetches were compared with."""
        stored = {
            (str(name), *record)
            for name, batches in self.committed.items()
            for batch in batches
            for record in records_in(batch.content)
        }
        for sent in (
            operation.fields
            for operation in operations
            if operation.f == "send" and operation.outcome == "ok"
        ):
            if (sent["partition"], sent["offset"], str(sent["value"]).encode()) not in stored:
                self.report(
                    "acknowledged record lost",
                    f"{sent['value']} at offset {sent['offset']} of {sent['partition']}",
                )

    def _unsettled(self) -> Iterator[tuple[str, str]]:
        self.look()
        for name in [
            name for name in self.committed if name != METADATA and name not in self._untiered
        ]:
            archived = self._archived(name)
            start = self._starts[name]
            if missing := [
                batch.start
                for batch in self.committed[name]
                if batch.end > start and batch not in archived
            ]:
                yield "not archived", f"offset {missing[0]} of {name}, which begins at {start}"
            # A leader that fails at once may keep a DeleteRecords to itself. The next one then
            # needs these records.
            start = min(
                log.log_start_offset for _, each, log, _ in self._replicas() if each == name
            )
            for segment_id, objects in segments_in(self._cluster.store.objects, *name).items():
                ends = [batch.end for batch in batches_in(objects.get("log", b""))]
                if segment_id in self._doomed and not set(map(id, objects.values())) & set(
                    map(id, self._doomed[segment_id])
                ):
                    # Written after the deletion began, by a former leader or by a request that had
                    # failed.
                    continue
                if self._states.get(segment_id) != FINISHED or max(ends, default=0) <= start:
                    yield (
                        "left over",
                        (
                            f"{sorted(objects)} of {name} up to {ends[-1:]} in state "
                            f"{self._states.get(segment_id)}; it begins at {start}"
                        ),
                    )
