"""Checks the cluster's invariants from outside while it runs. Shares no code with the broker.

`image_seen` is called for every committed metadata image of every node. `run` checks the logs and
high watermarks of all nodes every few virtual milliseconds. `check_end` compares the replicas after
all faults have been healed.
"""

from __future__ import annotations

import asyncio
import operator
import traceback
import uuid
from typing import Final

from raftlog.base.errors import ApiError
from raftlog.base.ids import TopicPartition
from raftlog.node.core.metadata.image import MetadataImage, Partition
from raftlog.node.server.node import Node
from raftlog.node.storage.log.log import Log
from tests.simulation.cluster.fragile import FragileCluster
from tests.simulation.cluster.metadata_events import check_histories
from tests.simulation.cluster.records import Seen, committed_of, end_of, last_sequences
from tests.simulation.cluster.tables import is_compacted

LOOK_EVERY_S: Final = 0.02
PROBLEMS_MAX: Final = 20
READ_BYTES_MAX: Final = 1 << 24
MIN_ISR: Final = {
    "events": 2,
    "table": 2,
    "churn": 2,
    "stamped": 2,
    "trimmed": 2,
    "orders": 2,
    "copies": 2,
    "mirrored": 2,
}

# The log, its topic id, the high watermark (None if the broker does not host it), and the log's
# start, end and cleaned offsets.
type _Replica = tuple[Log, uuid.UUID, int | None, int, int, int]


def _replicas_of(node: Node) -> dict[TopicPartition, _Replica]:
    """Return all that the checks read from the logs of a node.

    This runs thousands of times in each simulation.
    """
    if node.logs is None:
        return {}
    hosted = {} if node.broker is None else node.broker.replicas._hosted.by_name
    logs = {}
    cleaned = {}
    for directory in reversed(node.logs.directories):  # The first directory wins, as in LogManager.
        logs.update(directory.logs)
        cleaned.update(directory.cleaned_offsets)
    return {
        name: (
            log,
            log.topic_id,
            (one := hosted.get(name)) and one.high_watermark,
            log.local_start_offset,
            log.log_end_offset,
            cleaned.get(name, 0),
        )
        for name, log in logs.items()
    }


class Moves:
    """The target replicas of every reassignment request, by partition.

    A partition may only move to one of its targets.
    """

    def __init__(self) -> None:
        self._targets: dict[TopicPartition, set[frozenset[int]]] = {}

    def asked(self, name: TopicPartition, target: tuple[int, ...]) -> None:
        self._targets.setdefault(name, set()).add(frozenset(target))

    def problem(self, name: TopicPartition, before: Partition, after: Partition) -> str | None:
        """Return what is wrong with the change between two partition records, or None."""
        targets = self._targets.get(name, set())
        was, now = (frozenset(each.replicas) - frozenset(each.adding) for each in (before, after))
        if not set(after.adding) | set(after.removing) <= set(after.replicas):
            return f"adds or removes brokers that are not replicas: {after}"
        if set(before.replicas) != set(after.replicas) and not set(before.isr) - set(
            after.isr
        ) <= set(before.replicas) - set(after.replicas):
            return (
                "a remaining replica left the ISR together with a removed one: "
                f"from {before} to {after}"
            )
        if (
            not set(before.replicas) <= set(after.replicas)
            and after.leader_epoch == before.leader_epoch
        ):
            return f"a replica was removed without a new leader epoch: from {before} to {after}"
        if after.adding or after.removing:
            wanted = frozenset(after.replicas) - frozenset(after.removing)
            return (
                None
                if now == was and wanted in targets
                else f"moves to replicas that were not requested: from {before} to {after}"
            )
        if now == was:
            return None
        if now not in targets:
            return f"ended with replicas that were not requested: from {before} to {after}"
        return (
            None
            if frozenset(after.isr) == now
            else f"ended before all new replicas were in sync: from {before} to {after}"
        )


class Watch:
    """Collects what is wrong in `problems`.

    Each entry starts with the name of the check, then the virtual time.
    """

    def __init__(self, cluster: FragileCluster) -> None:
        self._cluster = cluster
        self.problems: list[str] = []
        # By metadata offset: the first node that showed the image, and the image.
        self._image_at: dict[int, tuple[int, MetadataImage]] = {}
        self._latest = MetadataImage()
        # The partitions of that image.
        self._partitions: tuple[MetadataImage, list[tuple[TopicPartition, Partition]]] = (
            self._latest,
            [],
        )
        # What each node had at the last look.
        self._replicas: dict[int, dict[TopicPartition, _Replica]] = {}
        self._processes: list[object] = []  # The processes and their images at the last look.
        self._marks: dict[tuple[int, TopicPartition], tuple[Node, Log, int]] = {}
        self._lost: dict[tuple[int, TopicPartition], list[range]] = {}
        # The highest high watermark of any node.
        self._committed: dict[tuple[TopicPartition, uuid.UUID], int] = {}
        self._local_starts: dict[tuple[TopicPartition, uuid.UUID], int] = {}  # The highest one.
        self._small: dict[TopicPartition, tuple[int, int]] = {}
        self._controllers: dict[int, int] = {}
        self.moves = Moves()
        cluster.on_image = self.image_seen

    def _report(self, checker: str, problem: str) -> None:
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(f"{checker}: at {self._cluster.loop.time():.3f} s {problem}")

    # --- metadata ---------------------------------------------------------------------------------

    def image_seen(self, node_id: int, image: MetadataImage) -> None:
        """Check that all images at one offset are equal, and each partition change is legal."""
        first_node, first = self._image_at.setdefault(image.offset, (node_id, image))
        if first is not image and not same_images(first, image):
            self._report(
                "images differ",
                f"nodes {first_node} and {node_id} at metadata offset {image.offset}",
            )
        if image.offset <= self._latest.offset:
            return
        before = self._latest
        self._latest = image
        self._check_brokers(before, image)
        for topic in image.topics.values():
            known = before.topics.get(topic.name)
            for number, partition in topic.partitions.items():
                name = TopicPartition(topic.name, number)
                self._check_partition(name, partition)
                if (
                    known is not None
                    and known.topic_id == topic.topic_id
                    and number in known.partitions
                ):
                    self._check_change(name, known.partitions[number], partition)
                    if (
                        known.partitions[number].isr != partition.isr
                        and partition.leader in self._cluster.nodes
                    ):
                        self._check_isr(name, partition)  # Before the leader hears of the change.

    def _check_brokers(self, before: MetadataImage, image: MetadataImage) -> None:
        """A broker may be unfenced only after it has seen its own registration.

        By then it has also seen all its partitions.
        """
        for node_id, broker in image.brokers.items():
            known = before.brokers.get(node_id)
            if broker.fenced or (
                known is not None and known.epoch == broker.epoch and not known.fenced
            ):
                continue
            node = self._cluster.nodes.get(node_id)
            if node is None or not self._cluster.is_current(node_id):
                continue
            own = node.image.brokers.get(node_id)
            if own is None or own.epoch != broker.epoch:
                self._report(
                    "unfenced too early",
                    f"broker {node_id} has not seen its registration of epoch {broker.epoch}",
                )

    def _check_partition(self, name: TopicPartition, partition: Partition) -> None:
        if not set(partition.isr) <= set(partition.replicas) or set(partition.isr) & set(
            partition.elr
        ):
            self._report("isr", f"{name} has ISR {partition.isr} of replicas {partition.replicas}")
        # A replica may move to another broker of its machine.
        for gone in (partition.adding, partition.removing):
            replicas = set(partition.replicas) - set(gone)
            if len(set(map(self._cluster.machine_of, replicas))) < len(replicas):
                self._report(
                    "replicas share a machine", f"{name} has the replicas {sorted(replicas)}"
                )
        if partition.leader != -1 and partition.leader not in partition.isr:
            self._report(
                "leader outside isr",
                f"{name} is led by {partition.leader}, its ISR is {partition.isr}",
            )

    def _check_change(self, name: TopicPartition, before: Partition, after: Partition) -> None:
        """Each leader epoch has one leader, elected from the previous ISR or the eligible replicas.

        Epochs only grow.
        """
        if (
            after.leader_epoch < before.leader_epoch
            or after.partition_epoch < before.partition_epoch
        ):
            self._report("epochs", f"an epoch of {name} went back from {before} to {after}")
        if after.leader_epoch == before.leader_epoch and after.leader != before.leader:
            self._report(
                "two leaders",
                (
                    f"{name} has leaders {before.leader} and {after.leader} in leader epoch "
                    f"{after.leader_epoch}"
                ),
            )
        if after.partition_epoch != before.partition_epoch + 1:
            return  # An image in between was not seen.
        problem = self.moves.problem(name, before, after)
        if problem is not None:
            self._report("reassignment", f"{name} {problem}")
        # The record that completes a reassignment may add the last replica to the ISR and elect it
        # at once.
        has_ended = (before.adding or before.removing) and not (after.adding or after.removing)
        candidates = {*before.isr, *(after.isr if has_ended else ())}
        if after.isr == (after.leader,):  # No member of the ISR can lead.
            # The most complete log wins.
            is_compared = (
                before.leader == -1 and bool(before.last_known_elr) and after.recovery_state == 1
            )
            candidates |= {*before.elr, *(before.replicas if is_compared else ())}
        if after.leader not in (-1, before.leader) and after.leader not in candidates:
            self._report(
                "elected from outside",
                f"{name} got leader {after.leader}, and the state before was {before}",
            )

    # --- nodes ------------------------------------------------------------------------------------

    async def run(self) -> None:
        while len(self.problems) < PROBLEMS_MAX:
            try:
                self._look()
            except Exception:  # Nobody awaits this task, so the run would pass without checks.
                self._report("broken checker", traceback.format_exc())
                return
            await asyncio.sleep(LOOK_EVERY_S)

    def _look(self) -> None:
        """Read the state of every replica, and repeat the checks whose input has changed."""
        changed: set[TopicPartition] = set()
        processes: list[object] = [self._latest]
        for node_id, node in self._cluster.nodes.items():
            self._check_controller(node_id, node)
            processes += (node, node.image, node.broker, self._cluster.is_current(node_id))
            before = self._replicas.get(node_id, {})
            now = _replicas_of(node)
            if now == before:
                continue
            self._replicas[node_id] = now
            changed |= before.keys() - now.keys()
            for name, replica in now.items():
                if replica != before.get(name):
                    changed.add(name)
                    self._check_marks(node_id, node, name, replica)
        is_same = len(processes) == len(self._processes) and all(
            map(operator.is_, processes, self._processes, strict=True)
        )
        self._processes = processes
        if changed or not is_same:
            for name, partition in self._leader_partitions():
                if name in changed or not is_same:
                    self._check_isr(name, partition)

    def _check_controller(self, node_id: int, node: Node) -> None:
        """Each Raft term has one leader."""
        if node.controller is None or not node.is_active_controller:
            return
        epoch = node.controller.quorum.leadership.epoch
        seen = self._controllers.setdefault(epoch, node_id)
        if seen != node_id:
            self._report(
                "two controllers", f"nodes {seen} and {node_id} are both active in epoch {epoch}"
            )

    def _check_marks(
        self, node_id: int, node: Node, name: TopicPartition, replica: _Replica
    ) -> None:
        """A high watermark never moves back while the process runs, nor passes the log's end."""
        log, topic_id, mark, start_offset, end_offset, cleaned_offset = replica
        if mark is None:
            return
        # A different Log object means that the topic was recreated, or that the replica was removed
        # and added again.
        known, known_log, before = self._marks.get((node_id, name), (node, log, -1))
        local_start = max(start_offset, self._local_starts.get((name, topic_id), 0))
        self._local_starts[name, topic_id] = local_start
        # A follower whose next records are only in the archive empties its log, and then continues
        # after them. It is out of sync, or else `_check_isr` reports it.
        is_follower = node.broker.replicas._hosted.by_name[name].leading is None
        is_skipping = is_follower and log.config.remote_storage_enable and before < local_start
        # One placeholder stands for many lost batches, and a truncation inside it removes it whole.
        lost = self._lost.get((node_id, name), ())
        was_lost = is_follower and any(mark in each and before <= each.stop for each in lost)
        self._lost[node_id, name] = self._lost_outside_isr(node_id, name, log)
        if known is node and known_log is log and mark < before and not (is_skipping or was_lost):
            self._report(
                "high watermark moved back", f"of {name} on node {node_id}, from {before} to {mark}"
            )
        committed = self._committed[name, topic_id] = max(
            mark, self._committed.get((name, topic_id), 0)
        )
        # After a restart the node's own high watermark may be lower.
        if cleaned_offset > committed:
            self._report(
                "compacted what was not committed",
                f"{name} on node {node_id} up to {cleaned_offset}, committed is {committed}",
            )
        if start_offset > mark:
            self._report(
                "deleted what was not committed",
                f"{name} on node {node_id} begins at {start_offset}, its mark is {mark}",
            )
        if mark > end_offset:
            self._report(
                "high watermark beyond the log",
                f"of {name} on node {node_id}: {mark}, the log ends at {end_offset}",
            )
        self._marks[node_id, name] = (node, log, mark)

    def _lost_outside_isr(self, node_id: int, name: TopicPartition, log: Log) -> list[range]:
        partition = self._latest.partition(name)
        if partition is None or node_id in partition.isr:
            return []
        return [
            each.offsets for each in log.damage.ranges if each.is_confirmed and not each.is_doubtful
        ]

    def _leader_partitions(self) -> list[tuple[TopicPartition, Partition]]:
        """Return the partitions of the newest image whose leaders are running."""
        image, partitions = self._partitions
        if image is not self._latest:
            topics = self._latest.topics.values()
            partitions = [
                (TopicPartition(topic.name, number), partition)
                for topic in topics
                for number, partition in topic.partitions.items()
            ]
            self._partitions = self._latest, partitions
        return [
            (name, partition)
            for name, partition in partitions
            if partition.leader in self._cluster.nodes
        ]

    def _mark_of_leader(self, name: TopicPartition, partition: Partition) -> int | None:
        """Return the leader's high watermark, or None until it knows its newest leader epoch."""
        leader = self._cluster.nodes[partition.leader]
        own = leader.image.topics.get(name.topic)
        if (
            leader.broker is None
            or own is None
            or own.topic_id != self._latest.topics[name.topic].topic_id
        ):
            return None
        if own.partitions[
            name.partition
        ].leader_epoch != partition.leader_epoch or not self._cluster.is_current(partition.leader):
            return None
        try:
            return leader.broker.replicas.high_watermark(name)
        except ApiError:
            return None

    def _check_isr(self, name: TopicPartition, partition: Partition) -> None:
        """Every member of the committed ISR has all committed records.

        Nothing is committed while the ISR is on too few machines.
        """
        mark = self._mark_of_leader(name, partition)
        if mark is None:
            self._small.pop(name, None)
            return
        for member in partition.isr:
            node = self._cluster.nodes.get(member)
            log = node.logs.get(name) if node is not None and node.logs is not None else None
            topic = self._latest.topics[name.topic]
            if (
                log is None
                or log.topic_id != topic.topic_id
                or not self._cluster.is_current(member)
            ):
                continue
            if log.log_end_offset < mark:
                self._report(
                    "isr member lacks records",
                    (
                        f"{member} of {name}: its log ends at {log.log_end_offset}, "
                        f"the high watermark is {mark}"
                    ),
                )
        own = (
            self._cluster.nodes[partition.leader]
            .image.topics[name.topic]
            .partitions[name.partition]
        )
        machines = set(map(self._cluster.machine_of, partition.isr))
        if (
            len(machines) >= MIN_ISR.get(name.topic, 1)
            or own.partition_epoch != partition.partition_epoch
        ):
            # The ISR is large enough, or the leader has not seen the smaller ISR yet and may still
            # commit.
            self._small.pop(name, None)
            return
        epoch, before = self._small.setdefault(name, (partition.partition_epoch, mark))
        if epoch == partition.partition_epoch and mark > before:
            self._report(
                "committed by too few", f"{name} from {before} to {mark} with ISR {partition.isr}"
            )
        self._small[name] = (partition.partition_epoch, mark)

    # --- the end ----------------------------------------------------------------------------------

    async def wait_for_metadata(self) -> None:
        """Wait until every node has applied all metadata that any node has shown as committed.

        Never returns if committed metadata was lost.
        """
        while not all(  # noqa: ASYNC110
            node.image.offset >= self._latest.offset for node in self._cluster.nodes.values()
        ):
            await asyncio.sleep(LOOK_EVERY_S)

    async def check_end(self) -> None:
        """Compare the replicas of each partition up to their lowest high watermark.

        No other broker may have a replica.

        Replicas must be equal byte for byte. Those of compacted topics are compared record by
        record.
        """
        for topic in self._latest.topics.values():
            for number, partition in topic.partitions.items():
                name = TopicPartition(topic.name, number)
                await self._compare_replicas(name, partition.replicas)
                for node_id, node in self._cluster.nodes.items():
                    if (
                        node_id not in partition.replicas
                        and node.logs is not None
                        and node.logs.get(name) is not None
                    ):
                        self._report(
                            "replica left over",
                            f"{name} on {node_id}, its replicas are {partition.replicas}",
                        )
        await check_histories(dict(self._cluster.nodes), self._report)

    async def _compare_replicas(self, name: TopicPartition, replicas: tuple[int, ...]) -> None:
        ends: dict[int, int] = {}
        logs: dict[int, Log] = {}
        for node_id in replicas:
            node = self._cluster.nodes[node_id]
            assert node.broker is not None
            assert node.logs is not None
            try:
                ends[node_id] = node.broker.replicas.high_watermark(name)
            except ApiError as error:
                self._report("replica missing", f"{name} on {node_id}: {error}")
                return
            log = node.logs.get(name)
            assert log is not None
            logs[node_id] = log
        if is_compacted(self._latest, name.topic):
            # Read each replica up to its own high watermark: a replica may have removed a value
            # because of a newer one that another replica has not committed yet.
            self._compare_records(
                name,
                {node_id: await _read_all(log, ends[node_id]) for node_id, log in logs.items()},
                ends,
            )
            await self._check_producers(name, logs)
            return
        end_offset = min(ends.values())
        # Then each replica has its own local start.
        is_tiered = self._latest.topic_configs(name.topic).get("remote.storage.enable") == "true"
        start_offset = max(log.local_start_offset for log in logs.values())
        if not is_tiered:
            # A leader that has missed a deletion keeps the records until the request is repeated.
            start_offset = min(start_offset, self._cluster.requested_starts.get(name, 0))
        contents = {
            node_id: await _read_all(log, end_offset, start_offset) for node_id, log in logs.items()
        }
        if "mirror.source" in self._latest.topic_configs(name.topic):
            # The repair of a huge gap may divide its empty batches differently.
            is_same = len({tuple(committed_of(content)) for content in contents.values()}) <= 1
        else:
            is_same = len(set(contents.values())) <= 1
        if not is_same:
            sizes = {node_id: len(content) for node_id, content in contents.items()}
            self._report("replicas differ", f"those of {name} below {end_offset}: {sizes} bytes")

    def _compare_records(
        self, name: TopicPartition, contents: dict[int, bytes], ends: dict[int, int]
    ) -> None:
        """Check compacted replicas.

        Records at the same offset are equal, and each replica has the last value of each key.
        """
        seen = {
            node_id: {record.offset: record for record in committed_of(content)}
            for node_id, content in contents.items()
        }
        union: dict[int, Seen] = {}
        for node_id, records in seen.items():
            for offset, record in records.items():
                if union.setdefault(offset, record) != record:
                    self._report(
                        "replicas differ",
                        (
                            f"at offset {offset} of {name} node {node_id} has {record}, "
                            f"another one {union[offset]}"
                        ),
                    )
        last = {record.key: record for _, record in sorted(union.items())}
        for node_id, records in seen.items():
            missing = [
                record
                for record in last.values()
                if record.value is not None
                and record.offset not in records
                and record.offset < ends[node_id]
            ]
            if missing:
                self._report(
                    "compacted too much",
                    f"{name} on node {node_id} lacks {missing[0]}, the last of its key",
                )

    async def _check_producers(self, name: TopicPartition, logs: dict[int, Log]) -> None:
        """Check that compaction keeps the last sequence of each producer known to the replica."""
        for node_id, log in logs.items():
            told = last_sequences(await _read_all(log, log.log_end_offset))
            for producer_id, state in log.producers._states.items():
                if not state.batches:
                    continue  # Its last batch was a marker with a new epoch.
                held = (state.batches[-1].last_offset, state.batches[-1].last_sequence)
                if told.get(producer_id) != held:
                    problem = (
                        f"{name} on node {node_id} has {held} for producer {producer_id}, "
                        f"its log has {told.get(producer_id)}"
                    )
                    self._report("producer forgotten", problem)


async def _read_all(log: Log, end_offset: int, start_offset: int = 0) -> bytes:
    content = bytearray()
    offset = max(start_offset, log.local_start_offset)
    while offset < end_offset:
        piece = await log.read_cold(
            offset, size_bytes_max=READ_BYTES_MAX, end_offset=end_offset, minimum_one_batch=True
        )
        if not piece:
            break
        content += piece
        offset = end_of(bytes(piece))
    return bytes(content)


def same_images(left: MetadataImage, right: MetadataImage) -> bool:
    return _content(left) == _content(right)


def _content(image: MetadataImage) -> tuple[object, ...]:
    """Return the content of an image, without using raftlog's own encoding or comparison."""
    topics = {
        name: (topic.topic_id, dict(topic.partitions)) for name, topic in image.topics.items()
    }
    configs = {resource: dict(values) for resource, values in image.configs.items() if values}
    return topics, dict(image.brokers), configs, dict(image.features), image.next_producer_id
