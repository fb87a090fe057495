"""A topic under constant DeleteRecords requests, and the checks of its log start offsets.

The checks follow what Kafka promises in KIP-107:

- DeleteRecords is acknowledged once every replica on an unfenced broker starts at or above the
  returned low watermark. These replicas then never start below it while their process runs.
- Unlike Kafka, the leader writes its log start offset to disk before it responds, so the deletion
  survives a crash of the leader. Followers write theirs shortly after. A follower that crashes in
  between may start at a lower offset until it learns the new one from a leader. If it becomes
  leader itself, the partition starts at the lower offset again.
- The leader stores that offset twice: in the checkpoint, and as the start of its first leader
  epoch. Either file is enough.
- No log starts above the requested offset or above the highest high watermark. So no other record
  is lost, and the check for lost writes can ignore everything below.
- A fetch below the log start offset returns OFFSET_OUT_OF_RANGE.
- After all faults are healed, a deletion succeeds and all replicas start at its offset.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final, NamedTuple

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.core.metadata.image import Partition
from raftlog.node.network.peers import PeerUnreachable
from raftlog.node.server.node import Node
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.log_segments import OFFSET_MAX
from tests.simulation.cluster.clients import EARLIEST, Client, Consumer, Gone, OutOfRange
from tests.simulation.cluster.damage.wounds import Wounds
from tests.simulation.cluster.fragile import FragileCluster, second_disk
from tests.simulation.cluster.history import Recorder

TOPIC: Final = "trimmed"
NAME: Final = TopicPartition(TOPIC, 0)
CONFIGS: Final = {"min.insync.replicas": "2", "segment.bytes": "1024"}
HIGH_WATERMARK: Final = -1
CHECKPOINT: Final = "log-start-offset-checkpoint"
EPOCHS: Final = f"{NAME}/leader-epoch-checkpoint"
LOOK_EVERY_S: Final = 0.05
# How far a reader seeks below the log start. Most of these records are still in the first segment.
BACK_MAX: Final = 12
LATE_S: Final = 10.0  # After this time an abandoned request has taken effect, or never will.
FOLLOWED_S_MAX: Final = 20.0
PAUSE_MS_MAX: Final = 1_500
TIMEOUT_MS: Final = 3_000
PROBLEMS_MAX: Final = 5


class Asked(NamedTuple):
    """The state of a node when a request is sent to it."""

    node_id: int
    node: Node | None
    floor: int  # Its log must start here or above.
    partition: Partition | None  # According to the newest committed image.


class LogStarts:
    """Checks the log start offsets of all nodes while they run."""

    def __init__(self, cluster: FragileCluster, recorder: Recorder, wounds: Wounds) -> None:
        self._cluster = cluster
        self._recorder = recorder
        self._wounds = wounds
        # The log start offset of each running process. It never moves back.
        self._seen: dict[int, tuple[Node, Log, int]] = {}
        # The offset that each node has acknowledged, which survives a crash.
        self._written: dict[int, int] = {}
        self._asked_max = 0
        # Until then a deletion up to the high watermark may be in progress, so any log start offset
        # is allowed.
        self._unlimited_until_s = 0.0
        self._problems = 0

    def _report(self, problem: str) -> None:
        self._problems += 1
        if self._problems <= PROBLEMS_MAX:
            self._recorder.report(problem)

    async def run(self) -> None:
        while True:
            self.look()
            await asyncio.sleep(LOOK_EVERY_S)

    def look(self) -> None:
        for node_id, node in self._cluster.nodes.items():
            log = node.logs.get(NAME) if node.logs is not None else None
            # A log that was opened without its first segments has no start yet. It serves nobody
            # until the node has decided whether they were deleted or lost.
            if log is not None and log.log_start_offset >= log.local_start_offset:
                self._look_at(node_id, node, log)

    def _look_at(self, node_id: int, node: Node, log: Log) -> None:
        start_offset = log.local_start_offset
        floor = self._written.get(node_id, 0)
        known = self._seen.get(node_id)
        if known is not None and known[0] is node and known[1] is log:
            floor = max(floor, known[2])
        if start_offset < floor:
            self._report(
                f"a deletion was undone: {NAME} on node {node_id} starts at {start_offset}, "
                f"it started at {floor} before"
            )
        if self._cluster.loop.time() < self._unlimited_until_s:
            self._asked_max = max(self._asked_max, start_offset)
        elif start_offset > self._asked_max:
            self._report(
                f"{NAME} on node {node_id} starts at {start_offset}, "
                f"but deletions were requested up to {self._asked_max} only"
            )
        self._seen[node_id] = node, log, max(start_offset, floor)

    def start_of(self, node_id: int) -> int:
        """Return the lowest offset at which the node's log may start, or 0 if nothing is known."""
        seen = self._seen.get(node_id)
        node = self._cluster.nodes.get(node_id)
        return max(
            self._written.get(node_id, 0), seen[2] if seen is not None and seen[0] is node else 0
        )

    def ask(self, port: int) -> Asked:
        """Return the node's state. Call it before a request, to judge the response."""
        self.look()
        node_id = self._cluster.node_at(port)
        return Asked(
            node_id,
            self._cluster.nodes.get(node_id),
            self.start_of(node_id),
            self._cluster.newest.partition(NAME),
        )

    def is_same_process(self, asked: Asked) -> bool:
        return asked.node is not None and self._cluster.nodes.get(asked.node_id) is asked.node

    def told(self, asked: Asked, start_offset: int, *, by: str) -> None:
        """Check a log start offset that a node has returned."""
        if self.is_same_process(asked) and start_offset < asked.floor:
            self._report(
                f"node {asked.node_id} returned log start offset {start_offset} of {NAME} to "
                f"{by}, it was {asked.floor} before"
            )

    def highest(self) -> int:
        return max((self.start_of(node_id) for node_id in self._cluster.node_ids), default=0)

    # --- deletions --------------------------------------------------------------------------------

    def deleting(self, offset: int) -> None:
        """Note that a deletion is about to be requested."""
        self._asked_max = max(self._asked_max, offset)
        if offset == HIGH_WATERMARK:
            self._unlimited_until_s = self._cluster.loop.time() + TIMEOUT_MS / 1000 + LATE_S

    def deleted(self, asked: Asked, offset: int, low_watermark: int, *, mark: int) -> None:
        """Check an acknowledged deletion.

        `mark` is the highest high watermark that any node has shown.
        """
        if not offset <= low_watermark <= mark:
            self._report(
                f"a deletion of {NAME} up to {offset} was acknowledged with {low_watermark}; "
                f"{mark} records were committed"
            )
        self._require_written(asked.node_id, low_watermark)
        self.look()
        partition = self._cluster.newest.partition(NAME)
        # A broker that was fenced meanwhile need not have deleted the records.
        if partition is None or partition != asked.partition or partition.leader != asked.node_id:
            return
        for node_id in partition.isr:
            seen = self._seen.get(node_id)
            if seen is None:
                continue
            process, log, last_seen = seen
            # The start may have moved just before the disk failed, and `look` misses an offline
            # log.
            start_offset = max(last_seen, log.local_start_offset)
            if self._is_registered(node_id, process) and start_offset < low_watermark:
                self._report(
                    f"a deletion of {NAME} up to {low_watermark} was acknowledged while node "
                    f"{node_id} still started at {start_offset}"
                )

    def _is_registered(self, node_id: int, process: Node) -> bool:
        """True if the leader can know of this process.

        Without a quorum, a broker that has restarted does not get registered.
        """
        lifecycle = None if process.broker is None else process.broker.lifecycle
        if lifecycle is None or self._cluster.nodes.get(node_id) is not process:
            return False
        return lifecycle.broker_epoch == self._cluster.newest.brokers[node_id].epoch

    def _require_written(self, node_id: int, offset: int) -> None:
        on_disk = self._on_disk(node_id)
        if on_disk < offset:
            self._report(
                f"a deletion of {NAME} up to {offset} was acknowledged; "
                f"after a crash of node {node_id} it would start at {on_disk}"
            )
        self._written[node_id] = max(offset, self._written.get(node_id, 0))

    def _directory_of(self, node_id: int) -> str:
        """Return the log directory that has the node's replica, or an empty string."""
        disk = self._cluster.disks[node_id]
        directories = (f"/node-{node_id}", second_disk(node_id))
        return next((found for found in directories if disk.exists(f"{found}/{NAME}")), "")

    def _on_disk(self, node_id: int) -> int:
        """Return where the node's log would start after a crash."""
        disk = self._cluster.disks[node_id]
        directory = self._directory_of(node_id)
        if self._cluster.failed_directories.get(node_id) == directory:
            return OFFSET_MAX  # It can't be read now.
        segments = [
            int(name.removesuffix(".log"))
            for name in disk.list(f"{directory}/{NAME}")
            if name.endswith(".log")
        ]
        if self._wounds.is_file_damaged(f"{directory}/{CHECKPOINT}"):
            epochs = self._entries(node_id, f"{directory}/{EPOCHS}")
            offsets = [int(start) for _, start in epochs[:1]]
        else:
            entries = self._entries(node_id, f"{directory}/{CHECKPOINT}")
            offsets = [int(entry[2]) for entry in entries if entry[:2] == [TOPIC, "0"]]
        return max(min(segments, default=0), *offsets, 0)

    def _entries(self, node_id: int, path: str) -> list[list[str]]:
        disk = self._cluster.disks[node_id]
        lines = disk.read(path).decode().splitlines()[2:] if disk.exists(path) else []
        return [line.split() for line in lines]

    async def check_end(self, offset: int) -> None:
        """Wait until all replicas start exactly at `offset`, the last acknowledged deletion."""
        deadline_s = self._cluster.loop.time() + FOLLOWED_S_MAX
        while True:
            self.look()
            starts = {
                node_id: seen[2]
                for node_id, seen in self._seen.items()
                if seen[0] is self._cluster.nodes.get(node_id)
            }
            if set(starts.values()) == {offset}:
                return
            if self._cluster.loop.time() > deadline_s:
                self._report(f"{NAME} starts at {starts}, but records up to {offset} were deleted")
                return
            await asyncio.sleep(LOOK_EVERY_S)


class Deleter(Client):
    """Deletes records up to the high watermark or below, and sometimes asks for too much."""

    def __init__(self, *args: Any, starts: LogStarts) -> None:
        super().__init__(*args)
        self._starts = starts

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            await self.pause(PAUSE_MS_MAX)
            await self._delete(self._choose())

    def _choose(self) -> int:
        mark = self.oracle.mark(TOPIC, 0)
        draw = self.rng.random()
        if draw < 0.1:
            return HIGH_WATERMARK
        if draw < 0.3:
            return mark + self.rng.randint(1, 3)
        start = min(self._starts.highest(), mark)
        # Keeps most records, so that there is something to read.
        return start + int((mark - start) * self.rng.random() ** 2)

    async def _delete(self, offset: int) -> bool:
        """Send one request. True if it was acknowledged."""
        operation = self.recorder.invoke("delete_records", self.process, offset=offset)
        try:
            port = await self.leader_port(TOPIC, 0)
            asked = self._starts.ask(port)
            self._starts.deleting(offset)
            topics = [{"name": TOPIC, "partitions": [{"partition_index": 0, "offset": offset}]}]
            answer = await self.ask(
                port, ApiKey.DELETE_RECORDS, {"topics": topics, "timeout": TIMEOUT_MS}
            )
        except Gone, PeerUnreachable:
            self.forget_leader(TOPIC, 0)
            self.recorder.end(operation, "info")
            return False
        found = answer.topics[0].partitions[0]
        code = ErrorCode(found.error_code)
        if code != ErrorCode.none:
            if code != ErrorCode.offset_out_of_range:
                self.forget_leader(TOPIC, 0)
            self.recorder.end(operation, "info", error=code.name)
            return False
        self.recorder.end(operation, "ok", low_watermark=found.low_watermark)
        self._starts.deleted(asked, offset, found.low_watermark, mark=self.oracle.mark(TOPIC, 0))
        return True

    async def finish(self) -> int:
        """Retry one last deletion up to the highest log start offset. Return that offset."""
        while not await self._delete(offset := self._starts.highest()):
            await self.pause()
        return offset


class TrimmedReader(Consumer):
    """Reads the topic.

    It seeks to the log start when it has fallen behind it, and sometimes seeks below it on purpose.
    """

    pause_ms_max = PAUSE_MS_MAX

    def __init__(self, *args: Any, starts: LogStarts) -> None:
        super().__init__(*args, topic=TOPIC, partition=0)
        self._starts = starts
        self._is_out = False

    async def after_poll(self) -> None:
        if self._is_out:
            try:
                self._seek(await self._first_offset())
            except Gone, PeerUnreachable:
                self.forget_leader(TOPIC, 0)
        elif self.rng.random() < 0.1:
            self._seek(max(0, self._starts.highest() - self.rng.randint(1, BACK_MAX)))

    def _seek(self, offset: int) -> None:
        self.recorder.end(self.recorder.invoke("reposition", self.process, offset=offset), "ok")
        self.position = offset
        self._is_out = False

    async def _first_offset(self) -> int:
        """Return the leader's log start offset. Raises Gone, PeerUnreachable."""
        port = await self.leader_port(TOPIC, 0)
        asked = self._starts.ask(port)
        offset = await self.offset_at(EARLIEST, port)
        self._starts.told(asked, offset, by=self.process)
        return offset

    async def fetch_from(self, port: int, *, rack: str = "") -> Fields:
        """Fetch as Consumer.fetch_from, and check the log start offset of the response."""
        asked = self._starts.ask(port)
        try:
            found = await super().fetch_from(port, rack=rack)
        except OutOfRange:
            self._is_out = True
            raise
        self._starts.told(asked, found.log_start_offset, by=self.process)
        if self._starts.is_same_process(asked) and self.position < asked.floor:
            self.recorder.report(
                f"node {asked.node_id} served a fetch of {TOPIC} at {self.position}, "
                f"but its log starts at {asked.floor} or above"
            )
        return found

    async def first_offset(self) -> int:
        """Retry until the leader returns its log start offset."""
        while True:
            try:
                return await self._first_offset()
            except Gone, PeerUnreachable:
                self.forget_leader(TOPIC, 0)
                await self.pause()
