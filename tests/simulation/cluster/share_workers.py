"""Workers of a share group.

They take jobs, and accept, release, reject or forget them, also while brokers fail.

`Ledger` checks what they saw, without any code of the product: no job is with two workers at the
same time, none comes again during its back-off or when it is finished, and in the end all are
finished.
"""

from __future__ import annotations

import asyncio
import dataclasses
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from raftlog.base.errors import ApiError, ErrorCode
from raftlog.base.protocol.batches import decode_records
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.node.network.peers import PeerConnection, PeerUnreachable
from tests.simulation.cluster.clients import Admin, Client, Consumer, Gone, Producer
from tests.simulation.cluster.fragile import FragileCluster

TOPIC: Final = "jobs"
PARTITIONS: Final = 2
GROUP: Final = "workers"
WORKERS: Final = 3
LOCK_S: Final = 3.0
DELIVERIES_MAX: Final = 10
CONFIGS: Final = {"min.insync.replicas": "2"}
SETTINGS: Final = {
    "group.share.record.lock.duration.ms": "3000",
    "group.share.min.record.lock.duration.ms": "1000",
    "group.share.delivery.count.limit": "10",
    "share.coordinator.state.topic.num.partitions": "2",
}
BACKOFF_CONFIGS: Final = {
    "share.release.backoff.mode": "exponential",
    "share.release.backoff.ms": "500",
    "share.release.backoff.max.ms": "2000",
}
BACKOFFS_S_MIN: Final = (0.4, 0.8, 1.6, 2.0)  # After each delivery. The last one repeats.
SURE: Final = 0.95  # The nodes' clocks may be faster than the workers'.
DRAIN_S_MAX: Final = 60.0
ACCEPT = 1
RELEASE = 2
REJECT = 3
RENEW = 4
VERSION: Final = 2
# The broker has refused the acknowledgement before it changed anything. After other errors it may
# count all the same.
REFUSED: Final = frozenset(
    {
        ErrorCode.invalid_record_state,
        ErrorCode.invalid_share_session_epoch,
        ErrorCode.share_session_not_found,
        ErrorCode.unknown_topic_or_partition,
    }
)

Job = tuple[int, int, int]
"""Partition, offset and value.

An offset can get another record if the first one was never committed.
"""


@dataclasses.dataclass(eq=False, slots=True)
class Session:
    """A share session.

    `alive_s` is when the last answered request was sent: until then the broker had the connection.
    """

    connection: PeerConnection
    port: int
    member: str
    epoch: int = 0
    alive_s: float = 0.0


@dataclasses.dataclass(eq=False, slots=True)
class Delivery:
    """A job that a worker got between `sent_s` and `got_s`.

    Nobody else may get it until `until_s`, if the session lasts as long.
    """

    worker: str
    session: Session
    leader: tuple[int, int]  # The broker and its leader epoch.
    count: int
    sent_s: float
    got_s: float
    until_s: float


class Ledger:
    """What has happened to the jobs."""

    def __init__(self) -> None:
        self.deliveries: defaultdict[Job, list[Delivery]] = defaultdict(list)
        self.finished_s: dict[Job, float] = {}  # When a worker knew it.
        self.maybe_finished: set[Job] = set()
        # The job, its delivery count, and when a release was sent that the broker has confirmed.
        self.releases: list[tuple[Job, int, float]] = []
        # When fetches were sent whose jobs nobody has seen, by partition.
        self.unanswered_s: defaultdict[int, list[float]] = defaultdict(list)
        self.problems: list[str] = []

    def is_settled(self, job: Job) -> bool:
        """Return whether a job is finished, or may be because it was delivered too often."""
        if job in self.finished_s or job in self.maybe_finished or not self.deliveries[job]:
            return job in self.finished_s or job in self.maybe_finished
        last = max(self.deliveries[job], key=lambda delivery: delivery.count)
        return (
            last.count + sum(sent_s > last.sent_s for sent_s in self.unanswered_s[job[0]])
            >= DELIVERIES_MAX
        )

    def check_backoffs(self) -> list[str]:
        """Return a problem for each job that came again too early, from any leader."""
        return [
            f"share group: {one.worker} got {job} at {one.got_s:.3f} s, "
            f"but its delivery {count} was only released at {released_s:.3f} s"
            for job, count, released_s in self.releases
            for one in self.deliveries[job]
            if one.count > count and 0 < one.got_s - released_s < SURE * BACKOFFS_S_MIN[:count][-1]
        ]

    def check(self, jobs: Iterable[Job]) -> list[str]:
        """Return the problems. `jobs` are those in the log at the end."""
        problems = list(self.problems)
        for job, deliveries in self.deliveries.items():
            finished_s = self.finished_s.get(job, float("inf"))
            problems += [
                f"{one.worker} got {job} at {one.got_s:.3f} s, finished at {finished_s:.3f} s"
                for one in deliveries
                if one.sent_s > finished_s
            ]
            problems += [
                f"{job} was delivered {one.count} times"
                for one in deliveries
                if not 0 < one.count <= DELIVERIES_MAX
            ]
            for first in deliveries:
                until_s = min(first.until_s, first.session.alive_s)
                for second in deliveries:
                    if (
                        second.leader == first.leader
                        and first.got_s < second.sent_s
                        and second.got_s < until_s
                    ):
                        problems.append(
                            f"{second.worker} got {job} at {second.got_s:.3f} s, "
                            f"but {first.worker} had it until {until_s:.3f} s"
                        )
        problems += [f"{job} was never finished" for job in jobs if not self.is_settled(job)]
        return [f"share group: {problem}" for problem in problems]


class Worker(Client):
    """Takes jobs of one partition after the other."""

    def __init__(self, *args: Any, ledger: Ledger) -> None:
        super().__init__(*args)
        self._ledger = ledger
        self._session: Session | None = None
        self._partition = 0
        self._held: dict[Job, Delivery] = {}
        self.is_careful = False  # True: it accepts everything.

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            await self.work()
            await self.pause(400)

    async def drain(self, partition: int, jobs: Sequence[Job]) -> None:
        """Accept all that is left of a partition."""
        self._partition = partition
        self.is_careful = True
        deadline_s = asyncio.get_running_loop().time() + DRAIN_S_MAX
        while asyncio.get_running_loop().time() < deadline_s and not all(
            map(self._ledger.is_settled, jobs)
        ):
            await self.work()
            await self.pause()

    async def work(self) -> None:
        """Fetch once, and decide about some of the jobs."""
        if not self.is_careful and self.rng.random() < 0.1:
            self._leave()  # It crashes, or goes to another partition.
            self._partition = self.rng.randrange(PARTITIONS)
        try:
            session = await self._open()
            batches = self._decide() if session.epoch and self.rng.random() < 0.5 else {}
            await self._fetch(session, batches)
            if self._held and self.rng.random() < 0.8:
                await self._acknowledge(session, self._decide())
        except Gone, PeerUnreachable:
            self._leave()
            self.forget_leader(TOPIC, self._partition)

    def _leave(self) -> None:
        """Close the connection: the broker gives the jobs to others."""
        if self._session is not None:
            self._session.connection.close()
            self._session = None
        self._held.clear()

    async def _open(self) -> Session:
        port = await self.leader_port(TOPIC, self._partition)
        connection = await self.connection(port)
        if self._session is None or self._session.connection is not connection:
            self._held.clear()
            self._session = Session(
                connection, port, str(uuid.UUID(int=self.rng.getrandbits(128), version=4))
            )
        return self._session

    def _decide(self) -> dict[Job, int]:
        """Return what to say of the jobs that the worker has.

        It forgets some, whose lock ends then.
        """
        kinds = (
            (ACCEPT,) if self.is_careful else (ACCEPT, ACCEPT, ACCEPT, RELEASE, REJECT, RENEW, 0)
        )
        chosen = {job: self.rng.choice(kinds) for job in self._held}
        return {job: kind for job, kind in chosen.items() if kind}

    async def _fetch(self, session: Session, decided: dict[Job, int]) -> None:
        """Send a ShareFetch, with acknowledgements. Raises Gone, PeerUnreachable."""
        loop = asyncio.get_running_loop()
        decided = {job: kind for job, kind in decided.items() if kind != RENEW}
        fields = self._fields(session, decided) | {
            "max_wait": 200,
            "min_bytes": 1,
            "max_bytes": 1 << 20,
            "max_records": self.rng.randint(1, 10),
            "batch_size": 10,
            "share_acquire_mode": self.rng.randint(0, 1),
            "forgotten_topics_data": [],
        }
        leader = (session.port, self.oracle.epoch_at(session.port, TOPIC, self._partition))
        sent_s = loop.time()
        unanswered_s = self._ledger.unanswered_s[self._partition]
        unanswered_s.append(sent_s)
        answer = await self._ask(session, ApiKey.SHARE_FETCH, fields, decided)
        for item in (item for topic in answer.responses for item in topic.partitions):
            if decided:
                self._decided(decided, item.acknowledge_error_code)
            if item.error_code:
                raise Gone(ErrorCode(item.error_code).name)
            if self.oracle.is_deposed(session.port, TOPIC, self._partition):
                # It may return what others have finished.
                raise Gone("the leader was deposed, but does not know it")
            if leader[1] != self.oracle.epoch_at(session.port, TOPIC, self._partition):
                raise Gone("the leader was elected again meanwhile")
            self._got(session, leader, item, sent_s=sent_s)
        unanswered_s.remove(sent_s)

    def _got(
        self, session: Session, leader: tuple[int, int], item: Fields, *, sent_s: float
    ) -> None:
        values = {
            record.offset: int(record.value or b"0")
            for record in decode_records(item.records or b"")
        }
        for batch in item.acquired_records:
            for offset in range(batch.first_offset, batch.last_offset + 1):
                if offset not in values:
                    self._ledger.problems.append(
                        f"{self.process} got offset {offset} without a record"
                    )
                    continue
                job = (self._partition, offset, values[offset])
                now_s = asyncio.get_running_loop().time()
                delivery = Delivery(
                    self.process,
                    session,
                    leader,
                    batch.delivery_count,
                    sent_s,
                    now_s,
                    sent_s + SURE * LOCK_S,
                )
                self._ledger.deliveries[job].append(delivery)
                self._held[job] = delivery

    async def _acknowledge(self, session: Session, decided: dict[Job, int]) -> None:
        """Send a ShareAcknowledge. Raises Gone, PeerUnreachable."""
        if decided:
            fields = self._fields(session, decided) | {"is_renew_ack": RENEW in decided.values()}
            answer = await self._ask(session, ApiKey.SHARE_ACKNOWLEDGE, fields, decided)
            for item in (item for topic in answer.responses for item in topic.partitions):
                self._decided(decided, item.error_code)

    def _fields(self, session: Session, decided: dict[Job, int]) -> dict[str, Any]:
        batches = [
            {"first_offset": job[1], "last_offset": job[1], "acknowledge_types": [decided[job]]}
            for job in sorted(decided)
        ]
        partition = {"partition_index": self._partition, "acknowledgement_batches": batches}
        topics = [{"topic_id": self.oracle.topic_id(TOPIC), "partitions": [partition]}]
        return {
            "group_id": GROUP,
            "member_id": session.member,
            "share_session_epoch": session.epoch,
            "topics": topics,
        }

    async def _ask(
        self, session: Session, api_key: ApiKey, fields: dict[str, Any], decided: dict[Job, int]
    ) -> Fields:
        """Send a request of the session. Raises Gone, PeerUnreachable."""
        sent_s = asyncio.get_running_loop().time()
        for job, kind in decided.items():
            if kind != RENEW:
                self._held[job].until_s = min(self._held[job].until_s, sent_s)
        try:
            answer = await self.ask(session.port, api_key, fields, version=VERSION)
        except PeerUnreachable:
            self._ledger.maybe_finished |= {
                job for job, kind in decided.items() if kind in (ACCEPT, REJECT)
            }
            raise
        if answer.error_code:
            raise Gone(ErrorCode(answer.error_code).name)
        session.alive_s = sent_s
        session.epoch += 1
        return answer

    def _decided(self, decided: dict[Job, int], code: int) -> None:
        """Note the result of an acknowledgement."""
        now_s = asyncio.get_running_loop().time()
        held = [self._held[job] for job in decided]
        epoch = self.oracle.epoch_at(held[0].session.port, TOPIC, self._partition)
        are_locked = all(
            now_s < one.sent_s + SURE * LOCK_S
            and one.session is self._session
            and one.leader[1] == epoch
            for one in held
        )
        if are_locked and code == ErrorCode.invalid_record_state:
            self._ledger.problems.append(
                f"{self.process} lost one of {sorted(decided)} at {now_s:.3f} s, "
                "before its lock ended"
            )
        for job, kind in decided.items():
            if kind == RENEW:
                renewed_s = self._held[job].session.alive_s
                # Later, another worker may have finished the job. That is no error.
                if not code and renewed_s < self._held[job].until_s:
                    self._held[job].until_s = max(
                        self._held[job].until_s, renewed_s + SURE * LOCK_S
                    )
                continue
            delivery = self._held.pop(job)
            if kind == RELEASE and are_locked and not code:
                self._ledger.releases.append((job, delivery.count, delivery.session.alive_s))
            if code not in REFUSED and kind in (ACCEPT, REJECT):
                if code:
                    self._ledger.maybe_finished.add(job)
                else:
                    self._ledger.finished_s.setdefault(job, now_s)


class FinalReader(Consumer):
    """Reads all jobs at the end."""

    async def jobs(self) -> list[Job]:
        await self.read_to_end()
        found = next(
            one
            for one in reversed(self.recorder.operations)
            if one.process == self.process and one.f == "final_read"
        )
        return [(self.partition, offset, value) for _, offset, value in found.fields["records"]]


class Sharing:
    """A share group that works while producers write jobs."""

    def __init__(
        self,
        client: Callable[[str], tuple[Any, ...]],
        cluster: FragileCluster,
        *,
        has_backoff: bool,
    ) -> None:
        self._has_backoff = has_backoff
        self._client = client
        self._cluster = cluster
        self._ledger = Ledger()

    async def prepare(self, admin: Admin) -> None:
        """Create the topic, and start the group at its first record, like a group coordinator."""
        if self._has_backoff:
            # This comes first, so that each broker that knows the topic knows the configs.
            await admin.configure_group(GROUP, BACKOFF_CONFIGS)
        topic_id = await admin.create_topic(
            TOPIC, partitions=PARTITIONS, replicas=3, configs=CONFIGS
        )
        for partition in range(PARTITIONS):
            key = SharePartition(GROUP, topic_id, partition)
            done = False
            while not done:
                try:
                    broker = next(
                        node.broker
                        for node in self._cluster.nodes.values()
                        if node.broker is not None
                    )
                    await broker.share_states.initialize(key, state_epoch=1, start_offset=0)
                    done = True
                except ApiError, StopIteration:
                    await admin.pause()

    async def run(self, *, until_s: float) -> None:
        workers = [Worker(*self._client("worker"), ledger=self._ledger) for _ in range(WORKERS)]
        producers = [
            Producer(*self._client("jobs"), topic=TOPIC, partition=number, acks=-1, idempotent=True)
            for number in range(PARTITIONS)
        ]
        await asyncio.gather(*(one.run(until_s=until_s) for one in (*workers, *producers)))

    async def finish(self) -> list[str]:
        """Finish all jobs, and return the problems."""
        jobs: list[Job] = []
        for partition in range(PARTITIONS):
            await Producer(
                *self._client("last"), topic=TOPIC, partition=partition, acks=-1, idempotent=True
            ).send_until_acknowledged()
            found = await FinalReader(
                *self._client("final"), topic=TOPIC, partition=partition
            ).jobs()
            await Worker(*self._client("worker"), ledger=self._ledger).drain(partition, found)
            jobs += found
        early = self._ledger.check_backoffs() if self._has_backoff else []
        return self._ledger.check(jobs) + early
