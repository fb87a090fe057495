"""One row on one system: a chaos run with the clients of the comparison, and its figures."""

from __future__ import annotations

import contextlib
import itertools
import math
import statistics
import sys
import time
from dataclasses import asdict, replace
from functools import partial
from multiprocessing.synchronize import Barrier, Semaphore
from pathlib import Path
from threading import BrokenBarrierError
from typing import Any, Final, NamedTuple

from clusters.kafka_cluster import JVM
from clusters.local_cluster import wait_until

from benchmarks.faults.nodes import Foreign, KafkaNodes, RaftlogNodes
from raftlog.base.codes import ApiKey
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import WireClient
from raftlog.ops.chaos.client_base import Spec
from raftlog.ops.chaos.fleet import AIOKAFKA, LIBRDKAFKA, Fleet
from raftlog.ops.chaos.history import LATENCY_SLOTS_PER_S
from raftlog.ops.chaos.options import make_options
from raftlog.ops.chaos.outcome import Outcome
from raftlog.ops.chaos.roles import PARTITIONS
from raftlog.ops.chaos.run import CALM_S, READY_TIMEOUT_S, ChaosRun
from raftlog.ops.chaos.scenario import Scenario
from raftlog.ops.chaos.timeline import NS_PER_S, Event
from raftlog.ops.local.up.supervisor import NodeProcess

JAVA: Final = "java"
# The rates are in records a second.
CLIENTS: Final = (
    Spec("producer", LIBRDKAFKA, "rd-plain", 30, idempotent=False),
    Spec("producer", JAVA, "java-producer", 30),
    Spec("producer", LIBRDKAFKA, "rd-acks1", 6, acks="1", idempotent=False),
    Spec("member", LIBRDKAFKA, "rd-member"),
    Spec("member", JAVA, "java-member"),
)
AIOKAFKA_CLIENTS: Final = (
    Spec("producer", AIOKAFKA, "aio-idempotent", 30),
    Spec("poller", AIOKAFKA, "aio-poller"),
)
CALM_NS: Final = int(CALM_S * NS_PER_S)
STEADY_WRITE_S_MAX: Final = 0.1  # Well below the delays by which a slow node is recognized.
WATCHED_S: Final = 12  # After the repair, because the return of leaders may cause a pause, too.
RECOVERY_S_MAX: Final = 60  # A client that has not continued by then counts as stuck.
# These problems of a run mean that it has not measured its row.
NOT_MEASURED: Final = ("a fault did not happen", " failed: ")


class Task(NamedTuple):
    row: Path
    is_kafka: bool
    clients: tuple[Spec, ...]
    seconds_max: float
    class_path: str
    directory: Path


class Figures(NamedTuple):
    """All times are in seconds. The pauses are by the name of the client."""

    length_s: float
    pauses_s: dict[str, float]
    after_repair_s: dict[str, float]  # Infinite if the client has not continued.
    slow_for_s: int | None  # None if writes were slow until the repair.
    median_write_s: float  # From then on, or else in the second half of the fault.
    lost: tuple[int, int]  # With acks=all, and with acks=1.
    findings: list[str]  # What the run and the history checker object to.


class Batch(NamedTuple):
    """Trials that run at once. No fault begins while one of them still starts its processes."""

    may_start: Semaphore
    all_started: Barrier


class _Fleet(Fleet):
    def __init__(self, *, class_path: str, **options: Any) -> None:
        self._class_path = class_path
        super().__init__(**options)

    def process_of(self, spec: Spec, log: Path) -> NodeProcess:
        if spec.library != JAVA:
            return super().process_of(spec, log)
        fields = [f"-D{name}={value}" for name, value in asdict(spec).items()]
        return Foreign(0, spec.name, [*JVM, *fields, "-cp", self._class_path, "JavaClient"], log)


class Trial(ChaosRun):
    def __init__(self, task: Task, batch: Batch) -> None:
        self._task = task
        self._batch = batch
        options = make_options(
            str(task.row),
            seconds=0,
            rate_per_s=sum(client.rate_per_s for client in task.clients),
            in_namespaces=True,
            keep=task.directory,
        )
        self._scenario = _shortened(next(options.rounds), task.seconds_max)
        nodes = partial(KafkaNodes, jars=task.class_path) if task.is_kafka else RaftlogNodes
        super().__init__(
            replace(options, rounds=iter([self._scenario])),
            on_event=self._write_event,
            make_cluster=nodes,
            make_fleet=self._fleet,
        )

    def measure(self) -> Figures:
        """Raises ClientError unless the fault has happened, and to a healthy cluster."""
        outcome = self.run()
        for problem in outcome.problems:
            if any(words in problem for words in NOT_MEASURED):
                raise ClientError(problem)
        self._refuse_unsteady_start()
        return self._figures(outcome)

    def _refuse_unsteady_start(self) -> None:
        fault = self.timeline.faults[0]
        view = self.timeline.views_since(fault.outage.start_s)[0]
        is_intact = view.all_in_sync and view.leads(self._follower) == PARTITIONS // len(view.nodes)
        if not is_intact or fault.struck[0] != self._follower:
            raise ClientError("the cluster had a failover before the fault; is this machine busy?")
        write_s = self._write_before_s(self._at_ns(fault.outage.start_s))
        if write_s > STEADY_WRITE_S_MAX:
            raise ClientError(
                f"writes took {write_s:.2f} s before the fault; is this machine busy?"
            )

    def _write_event(self, event: Event) -> None:
        with (self.directory / "run.log").open("a", encoding="utf-8") as log:
            print(f"{event.at_s:6.1f} {event.text}", file=log)

    def _fleet(self, **options: Any) -> Fleet:
        clients = [
            replace(each, group=self._group_of_follower(each.name))
            if each.role == "member"
            else each
            for each in self._task.clients
        ]
        return _Fleet(class_path=self._task.class_path, clients=clients, **options)

    def _group_of_follower(self, prefix: str) -> str:
        """Return a group whose coordinator the fault will strike, which is the worst case."""
        assert self.cluster is not None
        assert self.watch is not None
        addresses = self.cluster.addresses
        watch = self.watch
        groups = (f"{prefix}-{number}" for number in itertools.count())

        def try_next() -> str:
            # All nodes lead equally many partitions, so this one has the role "follower".
            self._follower = follower = min(addresses.keys() - {watch.newest().controller})
            with WireClient(*addresses[follower], timeout_s=READY_TIMEOUT_S) as client:
                asked = {"key_type": 0, "coordinator_keys": [next(groups)]}
                (found,) = client.request(ApiKey.FIND_COORDINATOR, asked).coordinators
            return found.key if found.node_id == follower else ""

        return wait_until(try_next, what="a coordinator", timeout_s=READY_TIMEOUT_S)

    def _set_up(self) -> None:
        with self._batch.may_start:
            super()._set_up()
        with contextlib.suppress(BrokenBarrierError):  # Another trial has failed.
            self._batch.all_started.wait()
        # Records queue up while the nodes warm up. That backlog must not count as a pause.
        deadline_s = time.monotonic() + RECOVERY_S_MAX
        self.sleep(0)
        while self._write_before_s(time.monotonic_ns()) > STEADY_WRITE_S_MAX:
            if time.monotonic() > deadline_s:
                return
            self.sleep(CALM_S)

    def _write_before_s(self, at_ns: int) -> float:
        """Return the median time of the writes that began a little earlier, and so have ended."""
        return self._median_write_s(at_ns - 2 * CALM_NS, at_ns - CALM_NS)

    def _conclude(self) -> Outcome:
        """First wait for the slowest client. The engine has only waited for the fastest."""
        self.sleep((self.timeline.faults[0].outage.end_s or 0) + WATCHED_S - self.timeline.now_s())
        deadline_s = time.monotonic() + RECOVERY_S_MAX
        while time.monotonic() < deadline_s and any(map(self._is_stuck_now, self._names)):
            self.sleep(CALM_S / 4)
        self._stuck = set(filter(self._is_stuck_now, self._names))
        self._end_ns = time.monotonic_ns()
        return super()._conclude()

    @property
    def _names(self) -> list[str]:
        return [client.name for client in self._task.clients]

    def _is_stuck_now(self, name: str) -> bool:
        now_ns = time.monotonic_ns()
        return self._pause_s(name, now_ns - CALM_NS, now_ns) >= CALM_S

    def _pause_s(self, name: str, since_ns: int, end_ns: int) -> float:
        assert self._pauses is not None
        pause_s, whose = self._pauses.longest(since_ns=since_ns, end_ns=end_ns, prefix=name)
        if not whose.startswith(name):
            raise ClientError(f"the client {name} has never written or read a record")
        return pause_s

    def _at_ns(self, at_s: float) -> int:
        return int((self.timeline.began_s + at_s) * NS_PER_S)

    def _median_write_s(self, since_ns: int, end_ns: int) -> float:
        slots = range(*(at_ns * LATENCY_SLOTS_PER_S // NS_PER_S for at_ns in (since_ns, end_ns)))
        writes_s = [each for slot in slots for each in self.reader.latencies_s.get(slot, ())]
        return statistics.median(writes_s or [math.inf])

    def _figures(self, outcome: Outcome) -> Figures:
        outage = self.timeline.faults[0].outage
        assert outage.end_s is not None
        start_ns = self._at_ns(outage.start_s)
        repair_ns = self._at_ns(outage.end_s)
        # The repair lets the last writes end sooner, so they say nothing about the pace.
        last_ns = repair_ns - CALM_NS
        slow_s = self._scenario.slow_write_s
        slow_for_s = self.reader.slow_for_s(since_ns=start_ns, end_ns=last_ns, slow_s=slow_s)
        paced_ns = (start_ns + last_ns) // 2
        if slow_for_s is not None:
            paced_ns = start_ns + slow_for_s * NS_PER_S
        verdict = outcome.verdict
        return Figures(
            length_s=outage.end_s - outage.start_s,
            pauses_s={name: self._pause_s(name, start_ns, repair_ns) for name in self._names},
            after_repair_s={
                name: self._pause_s(name, repair_ns, self._end_ns) for name in self._names
            }
            | dict.fromkeys(self._stuck, math.inf),
            slow_for_s=slow_for_s,
            median_write_s=self._median_write_s(paced_ns, last_ns),
            lost=(verdict.acks_all.lost, verdict.acks_1.lost),
            findings=[*outcome.problems, *sorted({each.kind for each in verdict.anomalies})],
        )


def _shortened(scenario: Scenario, seconds_max: float) -> Scenario:
    *steps, repair = scenario.steps
    return replace(
        scenario, steps=(*steps, replace(repair, after_s=min(repair.after_s, seconds_max)))
    )


def say(text: str) -> None:
    print(time.strftime("%T"), text, file=sys.stderr, flush=True)
