"""One run of a user's program, from the start of the cluster to the checks at the end.

The nodes start, then the program's processes. Events are written while faults are injected. After
the last fault the program gets time to recover, and then the checks run.
"""

from __future__ import annotations

import asyncio
import logging
import random
import traceback
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from raftlog.testing.simulation.blocking import interrupted
from raftlog.testing.simulation.changes import Change, follow
from raftlog.testing.simulation.checks import Check
from raftlog.testing.simulation.cluster import SimulatedCluster
from raftlog.testing.simulation.determinism import controlled
from raftlog.testing.simulation.process import Process
from raftlog.testing.simulation.program_faults import NODES, ProgramNemesis
from raftlog.testing.simulation.program_loop import ProgramLoop
from raftlog.testing.simulation.run import Effects, Event, Run, encoded
from raftlog.testing.simulation.schedule import Plan

Program = Callable[[Run], Awaitable[Any]]

# The first is Kafka's usual port.
PORTS: Final = {node_id: (9091 + node_id, 9191 + node_id) for node_id in range(1, NODES + 1)}
SETTINGS: Final[Mapping[str, str]] = {
    "auto.create.topics.enable": "true",
    "num.partitions": "3",
    "default.replication.factor": "3",
    "min.insync.replicas": "2",
    "log.segment.bytes": "1048576",
    "log.cleaner.backoff.ms": "15000",
    "log.retention.check.interval.ms": "300000",
    # Fewer messages between idle nodes make a simulation faster.
    "replica.fetch.wait.max.ms": "2000",
    "broker.heartbeat.interval.ms": "2000",
    "broker.session.timeout.ms": "6000",
    "controller.quorum.election.timeout.ms": "4000",
}
# Before the first fault. A program that fails in this time has a simpler problem.
CALM_S: Final = 1.0
# The run ends when the program has been idle for one of the next three times.
# If all checks pass. This exceeds a session timeout: a program that was cut off may still act.
QUIET_S: Final = 20.0
# If it has committed the offsets of all events, but a check fails.
SLOW_S: Final = 60.0
# In all other cases. Some clients find a new leader only when they refresh their metadata, which
# they do every 5 minutes.
STUCK_S: Final = 330.0
RECOVERY_S_MAX: Final = 1800.0
ERRORS_MAX: Final = 5  # After the last fault. A program that ends more often won't recover.
SENT_WITHIN_MS_MAX: Final = 10_000_000  # Events are written late rather than not at all.


@dataclass(frozen=True, slots=True)
class Scenario:
    """What is the same in all runs."""

    program: Program
    events: Sequence[Event]
    checks: Sequence[Check]
    effect_of: Callable[[Any], Any]
    output: str | None
    instances: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of one run. Each problem starts with the name of its check."""

    plan: Plan
    problems: tuple[str, ...]
    trace: tuple[str, ...]
    virtual_s: float
    effects: int


def run_plan(scenario: Scenario, plan: Plan) -> Outcome:
    """Run the program through a plan. Raises Unsupported if it does what can't be simulated."""
    loop = ProgramLoop()
    disabled = logging.root.manager.disable
    logging.disable(logging.CRITICAL)  # Nodes and clients log each fault.
    try:
        with interrupted(loop), controlled(loop, plan.seed):
            return loop.run_until_complete(_ProgramRun(loop, scenario, plan).run())
    finally:
        loop.abandon()
        logging.disable(disabled)


class _ProgramRun:
    def __init__(self, loop: ProgramLoop, scenario: Scenario, plan: Plan) -> None:
        self._loop = loop
        self._scenario = scenario
        self._plan = plan
        self._changed_s = 0.0
        self._committed: dict[str, int] = {}

    async def run(self) -> Outcome:
        loop = self._loop
        seed = self._plan.seed
        self._cluster = SimulatedCluster(
            nodes=NODES, voters=NODES, seed=seed, settings=SETTINGS, ports=PORTS
        )
        loop.network = self._cluster.network
        loop.network.on_connection = self._follow
        servers = ",".join(f"localhost:{port}" for port in self._cluster.bootstrap_ports())
        effects = Effects(
            random.Random(f"{seed} effects"),
            self._note_effect,
            lambda owner: any(one.runs_as(owner) for one in self._processes.values()),
        )
        self._run = Run(seed, servers, effects, self._scenario.effect_of)
        names = (
            ["the program"]
            if self._scenario.instances == 1
            else [f"program {number}" for number in range(1, self._scenario.instances + 1)]
        )
        self._processes = {
            name: Process(loop, name, lambda: self._scenario.program(self._run), self._cluster.note)
            for name in names
        }
        work = loop.create_task(self._work())
        await asyncio.wait(
            [work, loop.refused],
            return_when=asyncio.FIRST_COMPLETED,
            timeout=self._scenario.seconds + RECOVERY_S_MAX,
        )
        if loop.refused.done():
            loop.refused.result()  # Raises Unsupported.
        problems = work.result() if work.done() else ["no end: the program still does something"]
        problems += self._check()
        trace = tuple(f"{time_s:9.3f} s  {text}" for time_s, text in self._cluster.events)
        return Outcome(self._plan, tuple(problems), trace, loop.time(), len(self._run.effects))

    async def _work(self) -> list[str]:
        """Run the cluster, the program and the faults. Return the problems of the recovery."""
        loop = self._loop
        cluster = self._cluster
        for node_id in cluster.node_ids:
            cluster.start(node_id)
        await cluster.wait_until_ready()
        producer = AIOKafkaProducer(
            bootstrap_servers=self._run.bootstrap_servers,
            enable_idempotence=True,
            request_timeout_ms=SENT_WITHIN_MS_MAX,
        )
        await producer.start()
        for topic in dict.fromkeys(event.topic for event in self._scenario.events):
            await producer.partitions_for(topic)  # Creates the topic.
        if self._scenario.output is not None:
            await producer.partitions_for(self._scenario.output)
            self._reading = loop.create_task(self._read_output(self._scenario.output))
        cluster.events.clear()  # The trace begins when the program does.
        for process in self._processes.values():
            process.start()
        writing = loop.create_task(self._write_events(producer))
        await asyncio.sleep(CALM_S)
        if errors := self._errors():
            raise errors[0]  # There was no fault yet.
        await asyncio.gather(
            writing, ProgramNemesis(cluster, self._plan, list(self._processes.values())).run()
        )
        return await self._settle()

    async def _write_events(self, producer: Any) -> None:
        """Write the events at random moments. A shorter plan has fewer of them."""
        rng = random.Random(f"{self._plan.seed} events")
        begin_s = self._loop.time()
        moments = sorted(rng.uniform(0, self._scenario.seconds) for _ in self._scenario.events)
        for at_s, event in zip(moments, self._scenario.events, strict=True):
            if at_s > self._plan.until_s:
                return
            await asyncio.sleep(max(0.0, begin_s + at_s - self._loop.time()))
            written = await producer.send_and_wait(
                event.topic,
                encoded(event.value),
                key=None if event.key is None else encoded(event.key),
            )
            self._run.events.append(
                replace(event, partition=written.partition, offset=written.offset)
            )
            self._changed_s = self._loop.time()

    async def _read_output(self, topic: str) -> None:
        """Count each record of the program's output as an effect."""
        consumer = AIOKafkaConsumer(
            topic,
            bootstrap_servers=self._run.bootstrap_servers,
            auto_offset_reset="earliest",
            isolation_level="read_committed",
        )
        await consumer.start()
        async for record in consumer:
            self._run.effects.append(record.value.decode())

    async def _settle(self) -> list[str]:
        """Wait until the program has handled everything, or won't do anything more."""
        errors = len(self._errors())
        while True:
            await asyncio.sleep(1)
            if len(self._errors()) - errors >= ERRORS_MAX:
                return [f"program fails: {''.join(traceback.format_exception(self._errors()[-1]))}"]
            quiet_s = self._loop.time() - self._changed_s
            if (
                quiet_s > STUCK_S
                or (quiet_s > SLOW_S and self._has_read_all())
                or (quiet_s > QUIET_S and not self._check())
            ):
                return []

    def _has_read_all(self) -> bool:
        """True if the program has committed the offsets of all events.

        Then it gets none of them again.
        """
        events = self._run.events
        return bool(events) and all(
            event.offset < self._committed.get(f"{event.topic}-{event.partition}", 0)
            for event in events
        )

    def _check(self) -> list[str]:
        problems = []
        for check in self._scenario.checks:
            try:
                problems += [f"{check.__name__}: {problem}" for problem in check(self._run) or ()]
            except AssertionError as error:
                problems.append(f"{check.__name__}: {error}")
        return problems

    def _errors(self) -> list[BaseException]:
        return [error for process in self._processes.values() for error in process.errors]

    # --- what the program does --------------------------------------------------------------------

    def _follow(self, client: int | str, connection: asyncio.BaseProtocol) -> None:
        process = self._process_of(str(client))
        if process is None:
            return

        def on_change(change: Change) -> None:
            text = change.describe()
            changed_offsets = {
                name: offset
                for name, offset in change.commits.items()
                if self._committed.get(name) != offset
            }
            if change.commits:
                self._committed |= changed_offsets
                offsets = ", ".join(
                    f"{name} up to offset {offset}" for name, offset in changed_offsets.items()
                )
                text = f"commits {offsets or 'the same offsets again'}"
            self._cluster.note(f"{process.name} {text}")
            process.changed(
                commit=bool(change.commits), is_busy=self._run.effects.is_busy(process.owner)
            )

        follow(connection, on_change)

    def _process_of(self, owner: str) -> Process | None:
        return self._processes.get(owner.partition(",")[0])

    def _note_effect(self, effect: Any, owner: str) -> None:
        self._changed_s = self._loop.time()
        process = self._process_of(owner)
        if process is None:
            self._cluster.note(f"{effect!r} is in {self._scenario.output}")
        else:
            self._cluster.note(f"{process.name} handles {effect!r}")
            process.changed(commit=False, is_busy=False)
