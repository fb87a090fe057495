"""A model of a streams group under random events.

Instances join, stall, crash and leave, the coordinator fails over, and responses are lost.

One shard makes all decisions, and its records pass through their stored form. The instances behave
like Kafka Streams: they open the tasks of a response, close the others, and report what they have.
`check` compares the tasks that they really run.
"""

from __future__ import annotations

import contextlib
import dataclasses
import random
import uuid
from collections import Counter
from collections.abc import Callable, Mapping
from itertools import count
from typing import Any

from msgspec.structs import replace

from raftlog.base.config.node import Settings
from raftlog.base.errors import ApiError, FencedMemberEpoch, UnknownMemberId
from raftlog.base.slices import at_once
from raftlog.node.core.coordinators.groups.codec import decode, encode
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.groups.streams.group import StreamsGroup
from raftlog.node.core.coordinators.groups.streams.heartbeat import streams_heartbeat
from raftlog.node.core.coordinators.groups.streams.records import Task, TaskSets
from raftlog.node.core.coordinators.groups.streams.requests import HeartbeatReply, HeartbeatRequest
from raftlog.node.core.coordinators.groups.streams.topology import Subtopology, TopicInfo, Topology
from raftlog.node.core.coordinators.shard import LATER, Instant, Outcome, TurnContext
from raftlog.node.core.metadata.entities import MetadataDelta, Partition, Topic
from raftlog.node.core.metadata.image import MetadataImage

GROUP = "app"
START_MS = 1_700_000_000_000
SETTINGS = Settings(
    node_id=1,
    controller_quorum_voters=("1@h:1",),
    process_roles=("broker",),
    group_streams_assignment_interval_ms=0,
    group_streams_num_standby_replicas=1,
)
PARTITION = Partition(
    replicas=(1,),
    isr=(1,),
    leader=1,
    leader_epoch=1,
    partition_epoch=0,
    adding=(),
    removing=(),
    directories=(),
    elr=(),
    last_known_elr=(),
    recovery_state=0,
)


def image_of(**partitions: int) -> MetadataImage:
    """Return metadata with topics of these numbers of partitions."""
    image = MetadataImage()
    topics = {
        name: Topic(
            name=name,
            topic_id=uuid.uuid5(uuid.NAMESPACE_DNS, name),
            partitions=dict.fromkeys(range(number), PARTITION),
        )
        for name, number in partitions.items()
    }
    return replace(
        image,
        topics=image.topics.changed(topics),
        topic_names=image.topic_names.changed(
            {each.topic_id: name for name, each in topics.items()}
        ),
    )


def subtopology(
    name: str,
    *sources: str,
    changelog: str = "",
    sinks: tuple[str, ...] = (),
    internal: Mapping[str, int] | None = None,
    **fields: Any,
) -> Subtopology:
    """Return a subtopology.

    `internal` has the repartition topics that it reads, with their partitions.
    """
    values: dict[str, Any] = {"source_topic_regex": (), "copartition_groups": (), **fields}
    return Subtopology(
        subtopology_id=name,
        source_topics=sources,
        changelogs=(TopicInfo(changelog, 0, 0, ()),) if changelog else (),
        repartition_sinks=sinks,
        repartition_sources=tuple(
            TopicInfo(topic, number, 0, ()) for topic, number in (internal or {}).items()
        ),
        **values,
    )


TOPOLOGY = Topology(0, (subtopology("0", "in"), subtopology("1", "in", changelog="log")))


class Bench:
    """The coordinator of one group, whose records are kept in their stored form."""

    def __init__(self, image: MetadataImage, settings: Settings = SETTINGS) -> None:
        self.shard = GroupShard()
        self.image = image
        self.settings = settings
        self.log: dict[bytes, bytes | None] = {}
        self.now_ms = 0
        self.leader_epoch = 1

    @property
    def context(self) -> TurnContext:
        wall_ms = START_MS + self.now_ms
        return TurnContext(
            Instant(self.now_ms, wall_ms, lambda _: wall_ms),
            self.image,
            self.settings,
            lambda: "new",
            None,
            self.leader_epoch,
        )

    @property
    def group(self) -> StreamsGroup:
        return self.shard.require_type(GROUP, StreamsGroup)

    def decide(self, decision: Callable[[GroupShard, TurnContext], Outcome[Any]]) -> Any:
        """Make a decision and those that follow it in the same turn. Return the reply."""
        reply: Any = LATER
        outcome: Outcome[Any] | None = decision(self.shard, self.context)
        while outcome is not None:
            for record in outcome.records:
                key, value = encode(record)
                self.log.pop(key, None)
                self.log[key] = value
                self.shard.replay(record, 0)
            reply = outcome.reply if reply is LATER else reply
            if outcome.steps is not None:
                at_once(outcome.steps)
            outcome = None if outcome.then is None else outcome.then(self.shard, self.context)
        return reply

    def beat(self, **fields: Any) -> HeartbeatReply:
        """Send a heartbeat. One with epoch 0 joins with TOPOLOGY, unless another one is given."""
        if fields["member_epoch"] == 0:
            joining = {
                "topology": TOPOLOGY,
                "rebalance_timeout_ms": 60_000,
                "owned": TaskSets(),
                "process_id": fields["member_id"],
            }
            fields = {**joining, **fields}
        reply = self.decide(
            lambda shard, context: streams_heartbeat(
                shard, GROUP, HeartbeatRequest(**fields), context
            )
        )
        assert isinstance(reply, HeartbeatReply)
        return reply

    def fail_over(self) -> None:
        """Replace the coordinator with a new one that loads the log."""
        self.shard = GroupShard()
        self.leader_epoch += 1
        for key, value in self.log.items():
            record = decode(key, value)
            assert record is not None
            self.shard.replay(record, 0)
        list(self.shard.loaded(self.context))

    def pass_time(self, duration_ms: int) -> None:
        """Let time pass, and do what is due."""
        self.now_ms += duration_ms
        for _ in range(100):
            deadline_ms = self.shard.next_deadline_ms(GROUP)
            if deadline_ms is None or deadline_ms > self.now_ms:
                return
            self.decide(lambda shard, context: shard.expire(GROUP, context))
        raise AssertionError("deadlines do not end")

    def change_topics(self, **partitions: int) -> None:
        self.image = image_of(**partitions)
        list(
            self.shard.metadata_changed(
                MetadataDelta(changed_topics=frozenset(partitions)), self.context
            )
        )


class Instance:
    """One member: a thread of an instance of the application.

    It closes and opens tasks between two heartbeats.
    """

    def __init__(self, member_id: str, process_id: str, topology: Topology) -> None:
        self.member_id = member_id
        self.process_id = process_id
        self.topology = topology
        self.epoch = 0
        self.has = TaskSets()
        self.told = TaskSets()
        self.must_tell = True
        self.restored = 0  # Records of the state of each task that it copies, of 100.

    def work(self) -> None:
        if self.has != self.told:
            self.has = self.told
            self.must_tell = True

    def beat(self, bench: Bench, *, loses_reply: bool) -> None:
        fields: dict[str, Any] = (
            {"topology": self.topology, "process_id": self.process_id} if self.epoch == 0 else {}
        )
        owned = self.has if self.must_tell or self.epoch == 0 else None
        copies = self.has.standby | self.has.warmup
        fields |= {
            "task_offsets": dict.fromkeys(copies, self.restored),
            "task_end_offsets": dict.fromkeys(copies, 100),
        }
        try:
            reply = bench.beat(
                member_id=self.member_id, member_epoch=self.epoch, owned=owned, **fields
            )
        except FencedMemberEpoch, UnknownMemberId:
            self.epoch = 0
            self.has = TaskSets()
            self.told = TaskSets()
            self.must_tell = True
            return
        # A member that loses a response while it opens tasks says that it lacks them. The protocol
        # can't tell that from a member that has given them up. Kafka's brokers take it for that,
        # too; the epochs of the tasks fence its commits.
        if loses_reply and self.has == self.told:
            self.must_tell = True
            return
        self.epoch = reply.member_epoch
        self.must_tell = False
        if reply.tasks is not None:
            self.told = reply.tasks


class World:
    """Random events from one seed. Call `check` after each event, and `settle` at the end."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.partitions = self.rng.randint(1, 6)
        settings = dataclasses.replace(
            SETTINGS,
            group_streams_num_warmup_replicas=2 * (seed % 2),
            group_streams_acceptable_recovery_lag=0,
        )
        self.bench = Bench(image_of(**{"in": self.partitions, "log": self.partitions}), settings)
        self.instances: list[Instance] = []
        self.topology = TOPOLOGY
        self.numbers = count()

    def step(self) -> None:
        event = self.rng.random()
        if event < 0.08 or not self.instances:
            process = (
                self.rng.choice([one.process_id for one in self.instances] or ["p"])
                if self.rng.random() < 0.4
                else f"p{next(self.numbers)}"
            )
            if len(self.instances) < 6:
                self.instances.append(Instance(f"m{next(self.numbers)}", process, self.topology))
        elif event < 0.13:
            gone = self.instances.pop(self.rng.randrange(len(self.instances)))
            # Else it has crashed, and its session must end.
            if gone.epoch and self.rng.random() < 0.5:
                with contextlib.suppress(ApiError):
                    self.bench.beat(member_id=gone.member_id, member_epoch=-1)
        elif event < 0.16:
            self.bench.fail_over()
        elif event < 0.18:
            self.partitions += 1
            self.bench.change_topics(**{"in": self.partitions, "log": self.partitions})
        elif event < 0.2:
            self.topology = replace(self.topology, epoch=self.topology.epoch + 1)
        elif event < 0.5:
            instance = self.rng.choice(self.instances)
            instance.work()
            instance.restored = self.rng.choice([0, 100])
        else:
            self.rng.choice(self.instances).beat(self.bench, loses_reply=self.rng.random() < 0.15)
        self.bench.pass_time(self.rng.randint(1, 400))
        self.check()

    def check(self) -> None:
        """Assert that no task is active on two members, and that no instance has a task twice."""
        active = Counter(task for one in self.instances for task in one.has.active)
        assert not [task for task, number in active.items() if number > 1], (
            f"active twice: {active}"
        )
        roles = Counter(
            (one.process_id, task)
            for one in self.instances
            for task in one.has.active | one.has.standby | one.has.warmup
        )
        assert not [place for place, number in roles.items() if number > 1], (
            f"twice on one instance: {roles}"
        )

    def settle(self) -> None:
        """Assert that, without more events, each task is soon active once and the load is even."""
        for one in self.instances:
            one.topology = self.topology
            one.epoch = 0
            one.has = TaskSets()
            one.told = TaskSets()
            one.restored = 100
        for _ in range(60):
            for one in self.instances:
                one.beat(self.bench, loses_reply=False)
                one.work()
                self.check()
            self.bench.pass_time(3000)
        if not self.instances:
            return
        wanted = {
            Task(each.subtopology_id, number)
            for each in self.topology.subtopologies
            for number in range(self.partitions)
        }
        running = [one.has.active for one in self.instances]
        assert frozenset().union(*running) == wanted, (
            f"forgotten: {wanted - frozenset().union(*running)}"
        )
        assert max(map(len, running)) - min(map(len, running)) <= 1, (
            f"uneven: {[len(tasks) for tasks in running]}"
        )
        if len({one.process_id for one in self.instances}) > 1:
            standbys = frozenset().union(*(one.has.standby for one in self.instances))
            assert standbys == {task for task in wanted if task.subtopology_id == "1"}, (
                "a task has no standby"
            )
