"""Checks that damage does not spread, is healed in the end, and is never reported falsely."""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections.abc import Iterator
from typing import Any, Final
from unittest import mock

from raftlog.base.ids import TopicPartition
from raftlog.node.broker.repair.history import ScrubHistory
from raftlog.node.broker.repair.scrubber import Selection
from raftlog.node.broker.replication.committed import CommittedLog
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.quorum.disk.sync_mark import MARK_FILE
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments import segment_reader
from raftlog.node.storage.segments.segment import Segment
from tests.simulation.cluster.damage import harms, stored
from tests.simulation.cluster.damage.wounds import LOG_STARTS, Wound, Wounds
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.planting import around

COPIED: Final = "damage copied"
REPLAYED: Final = "damage replayed"
NOT_HEALED: Final = "damage not healed"
FALSE_ALARM: Final = "false alarm"

LOOK_EVERY_S: Final = 0.1
HEALED_S_MAX: Final = 45.0  # More than the longest pause between two attempts of a repair.
INDEX_ENTRY: Final = struct.Struct(">ii")
# What nodes log as errors when they find damage.
FINDINGS: Final = (
    " is damaged: ",
    "is closed to readers",
    "sent damaged records",
    "the log on this broker is damaged",
    "while the node was stopped: offsets",
)
NO_COPY: Final = "no intact copy"
LEADER_FIELDS: Final = ("base offset", "leader epoch")  # A leader writes them into a new batch.


class DamageWatch:
    def __init__(self, cluster: FragileCluster, wounds: Wounds) -> None:
        self.expects_loss = False  # A scene has damaged the last copy of some records.
        self._cluster = cluster
        self._wounds = wounds
        self._reported: set[str] = set()
        self._is_leader_appending = False
        self._leader_writes: list[bytes] = []

    def _report(self, checker: str, problem: str) -> None:
        if checker not in self._reported:
            self._reported.add(checker)
            self._cluster.failures.append(
                f"{checker}: at {self._cluster.loop.time():.3f} s {problem}"
            )

    def report_error(self, problem: str) -> None:
        """Take an error that a node has logged. It may log the damage that it finds."""
        expected = (*FINDINGS, NO_COPY) if self.expects_loss else FINDINGS
        if not self._wounds.all or not any(words in problem for words in expected):
            self._cluster.failures.append(problem)

    # --- on the way -------------------------------------------------------------------------------

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        def write(right: Any, segment: Segment, buffers: Any) -> None:
            if self._is_leader_appending:
                self._leader_writes.append(b"".join(buffers))
            if self._wounds.forgeries:
                self._refuse_forgeries(b"".join(buffers), COPIED, f"written to {segment.path()}")
            right(segment, buffers)

        def append(right: Any, *args: Any, **kwargs: Any) -> Any:
            self._is_leader_appending = True
            try:
                return right(*args, **kwargs)
            finally:
                self._is_leader_appending = False

        async def read(right: Any, log: CommittedLog, start_offset: int) -> bytes:
            batches: bytes = await right(log, start_offset)
            if self._wounds.all:
                self._check_replayed(batches, log._partition.log.directory)
            return batches

        def note_repair(
            right: Any, history: ScrubHistory, directory: Any, outcome: str, **what: Any
        ) -> None:
            self._check_alarm(outcome, what["path"], what.get("name"), what["reason"])
            right(history, directory, outcome, **what)

        with (
            around(Segment, "write", write),
            around(Log, "append_as_leader", append),
            around(Log, "append_gathered", append),
            around(Partition, "append_mirrored", append),
            around(CommittedLog, "read", read),
            around(ScrubHistory, "note_repair", note_repair),
            # With a real disk's blocks, a node would lose more batches than a harm has struck.
            mock.patch.object(segment_reader, "BLOCK_BYTES", harms.BLOCK_BYTES),
        ):
            yield

    def _refuse_forgeries(self, content: bytes, checker: str, use: str) -> None:
        for forgery, wound in self._wounds.forgeries.items():
            if forgery not in content or self._is_in_forgotten_epoch(wound):
                continue
            if not self._is_genuine(forgery, wound):
                self._report(checker, f"a batch of {wound.path} with a {wound.harm} is {use}")

    def _is_genuine(self, forgery: bytes, wound: Wound) -> bool:
        """True if a client sent the same batch again, and a leader gave it the flipped value."""
        if wound.harm.field not in LEADER_FIELDS:
            return False
        return any(forgery in written for written in self._leader_writes)

    def _check_replayed(self, content: bytes, directory: str) -> None:
        self._refuse_forgeries(content, REPLAYED, f"given to a coordinator of {directory}")
        batches = stored.batches_in(content)
        if stored.size_of(batches) != len(content) or any(
            batch.is_placeholder for batch in batches
        ):
            self._report(
                REPLAYED, f"a coordinator of {directory} got bytes that are no intact batches"
            )

    def _check_alarm(
        self, outcome: str, path: str, name: TopicPartition | None, reason: str
    ) -> None:
        """Records are repaired only where some were damaged.

        A damaged file may make a node rebuild others.
        """
        if path.endswith(MARK_FILE):
            # It is overwritten in place, and the simulated power loss tears even one sector.
            return
        node_id = int(stored.directory_of(path).rpartition("-")[2])
        causes = [
            wound
            for wound in self._wounds.all
            if wound.node_id == node_id and (name is None or wound.name in (None, name))
        ]
        if not causes and (node_id, name) not in self._wounds.outdated:
            self._report(FALSE_ALARM, f"{path} is reported as {outcome}: {reason}")

    # --- the end ----------------------------------------------------------------------------------

    async def scrub(self) -> None:
        """Let all nodes of a whole cluster check their files, and check them after the repairs."""
        services = {
            node_id: node.broker.repairs
            for node_id, node in self._cluster.nodes.items()
            if node.broker is not None
        }
        numbers = {service: service.scrubber.request(Selection()) for service in services.values()}
        deadline_s = self._cluster.loop.time() + HEALED_S_MAX
        while any(
            service.scrubber.finished_number < number or service.scheduler.pending
            for service, number in numbers.items()
        ):
            if self._cluster.loop.time() > deadline_s:
                left = {
                    node_id: service.open_damage()
                    for node_id, service in services.items()
                    if service.scheduler.pending
                }
                self._report(NOT_HEALED, f"{HEALED_S_MAX:g} s after the start of a scrub: {left}")
                return
            await asyncio.sleep(LOOK_EVERY_S)
        self.check_files()

    def check_files(self) -> None:
        for topic in self._cluster.newest.topics.values():
            for number, partition in topic.partitions.items():
                for node_id in partition.replicas:
                    for problem in self._problems_of(node_id, TopicPartition(topic.name, number)):
                        self._report(NOT_HEALED, problem)
        for wound in self._wounds.all:
            # An index is checked by its entries. Other files that are missing or cut may be valid.
            is_evident = wound.harm.kind in (harms.FLIP, harms.ZEROS, harms.UNREADABLE)
            if (
                is_evident
                and not self._is_in_forgotten_epoch(wound)
                and not self._is_deleted_segment(wound.node_id, wound.name, wound.path)
                and not wound.path.endswith((".index", ".timeindex"))
                and self._wounds.is_in_place(wound)
            ):
                self._report(NOT_HEALED, f"{wound.path} still has its {wound.harm}")

    def _is_in_forgotten_epoch(self, wound: Wound) -> bool:
        """True for the leader epoch of deleted records.

        Nobody reads them, and the log no longer knows their epoch.
        """
        if wound.harm.field != "leader epoch" or wound.name is None:
            return False
        node = self._cluster.nodes.get(wound.node_id)
        log = None if node is None or node.logs is None else node.logs.get(wound.name)
        if log is not None:
            start_offset = log.log_start_offset
        else:  # The node is just opening it.
            disk = self._cluster.disks[wound.node_id]
            path = f"{stored.directory_of(wound.path)}/{LOG_STARTS}"
            start_offset = stored.checkpointed(disk, path, *wound.name)
        return all(batch.end_offset <= start_offset for batch in wound.batches)

    def _is_deleted_segment(self, node_id: int, name: TopicPartition | None, path: str) -> bool:
        """True if a segment lies below the start of its log. It only waits for its removal."""
        node = self._cluster.nodes.get(node_id)
        if name is None or node is None or node.logs is None:
            return False
        log = node.logs.get(name)
        if log is None:
            return False
        segments = log.segments.from_offset(0)
        filled = (each for each in segments if each.path() == path and each.size_bytes)
        return any(log.offsets_of(each).stop <= log.log_start_offset for each in filled)

    def _problems_of(self, node_id: int, name: TopicPartition) -> Iterator[str]:
        """Yield what is wrong with the segments of a replica.

        `Watch.check_end` compares the replicas.
        """
        disk = self._cluster.disks[node_id]
        broker = self._cluster.nodes[node_id].broker if node_id in self._cluster.nodes else None
        hosted = None if broker is None else broker.replicas.partitions.by_name.get(name)
        start_offset = 0 if hosted is None else hosted.log.local_start_offset
        end_offset = None
        for path, inode in stored.segments_of(disk, name).items():
            if self._is_deleted_segment(node_id, name, path):
                continue
            batches = stored.batches_in(bytes(inode.content))
            base_offset = stored.base_of(path)
            if stored.size_of(batches) != len(inode.content):
                yield f"{path} has no intact batch at byte {stored.size_of(batches)}"
            # Nobody looks for records that were deleted.
            if (
                any(batch.is_placeholder and batch.end_offset > start_offset for batch in batches)
                and name not in self._wounds.given_up
            ):
                yield f"{path} has a placeholder"
            follows_gap = end_offset not in (None, base_offset) and base_offset > start_offset
            has_gap = follows_gap or not stored.is_dense(batches, base_offset)
            if has_gap and not self._wounds.is_compacted(name):
                yield f"{path} has a gap, or follows one"
            end_offset = batches[-1].end_offset if batches else base_offset

            index = disk._names.get(path.removesuffix(".log") + ".index")
            if (
                index is not None
                and self._wounds.has_damaged(index)
                and not _fits(bytes(index.content), batches, base_offset)
            ):
                yield f"the index of {path} does not fit its batches"


def _fits(index: bytes, batches: list[stored.Batch], base_offset: int) -> bool:
    """True if no entry of an offset index leads a reader past its offset, or into a batch."""
    starts = {batch.position: batch.start_offset for batch in batches}
    entries = INDEX_ENTRY.iter_unpack(index[: len(index) - len(index) % INDEX_ENTRY.size])
    return all(
        position in starts and starts[position] <= base_offset + delta
        for delta, position in entries
    )
