"""One chaos run, from its start to its verdict.

A run starts a cluster and clients, and repeats rounds of faults. In each round, the cluster must do
what the scenario expects. After each round, the run heals all faults, and measures how long writes
had stopped. At the end it reads all partitions from the beginning, and checks the history.

    run = ChaosRun(make_options("kill-leader", seconds=60), on_event=print)
    if run.run().passed:
        run.clean_up()
"""

from __future__ import annotations

import random
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.ids import REPLICATION_MAX
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.elections import ElectionAdmin
from raftlog.clients.admin.queries.configs import visible_configs
from raftlog.clients.admin.queries.groups import commits_of
from raftlog.clients.admin.topics import TopicAdmin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session, parse_servers
from raftlog.ops.apply.definition import ClusterFile
from raftlog.ops.apply.run import LOGINS_FOLDER, apply_at_start

from .client_base import copy_topic
from .cluster import ChaosCluster, rack_of
from .event_watch import EventWatch
from .expectations import LOSS, Observed, describe_unmet, is_awaited, unmet
from .faults import Faults, named
from .fleet import AIOKAFKA, LIBRDKAFKA, LIBRDKAFKA_PREFIX, Fleet
from .full_disks import FullDiskWork
from .history import ClientPauses, HistoryReader
from .history_file import check_history
from .moves import Moves
from .options import Options
from .outcome import Load, Outcome
from .program.actions import Inapplicable, ProgramFaults
from .program.tap import Tap
from .program.traffic import Traffic
from .program.trial import Trial
from .replay import Replay
from .roles import PARTITIONS
from .scenario import PROGRAM_ACTIONS, Scenario
from .scenario_keys import MEASURES
from .timeline import NS_PER_S, Event, Resumption, Timeline
from .watch import TopicWatch

TOPIC: Final = "chaos"
TICK_S: Final = 0.05
PROBE_RATE_PER_S: Final = 30.0  # The run's own writes beside a program.
READY_TIMEOUT_S: Final = 90.0
WARM_UP_TIMEOUT_S: Final = 60.0
# Wait this long beyond the limit of a scenario, to report how long it really took.
PATIENCE_S: Final = 30.0
IN_SYNC_WITHIN_S: Final = 60.0
CALM_S: Final = 2.0
# A step or a round is prolonged by up to this time, until what it expects has happened.
EXPECTED_WITHIN_S: Final = 30.0
# The `after_s` of the repair that ends each round. A cluster reacts to a fault within this time.
REPAIR_AFTER_S: Final = 5.0
# An existing cluster gets no faults. If the clients mirror the topic, they are killed instead.
CLIENTS_KILLED_EVERY_S: Final = 15.0
READ_LATELY_S: Final = 2.0
# Long, because nodes may be down, including the active controller.
ADMIN_TIMEOUT_S: Final = 30.0
EARLY_ACKS: Final = "early.acks.enable"


class _Expected(NamedTuple):
    """What a step or a round expects from a time on, and of which of the timeline's faults."""

    names: Sequence[str]
    since_ns: int
    first_fault: int


def may_lose_acks_1(servers: str) -> bool:
    """True unless each broker says that it answers acks=1 like acks=all. Raises ClientError.

    Apache Kafka and raftlog 0.8.0 answer before the followers have a record, and lack the setting.
    """
    with Brokers(Session(servers, timeout_s=READY_TIMEOUT_S)) as brokers:
        return any(
            visible_configs(brokers, "broker", [name], [EARLY_ACKS])[name].get(EARLY_ACKS)
            != "false"
            for name in map(str, brokers.node_ids())
        )


class ChaosRun:
    """One run. Call `run` once."""

    def __init__(
        self,
        options: Options,
        *,
        on_event: Callable[[Event], object] = lambda _: None,
        on_tick: Callable[[], object] = lambda: None,
        make_cluster: Callable[..., ChaosCluster] = ChaosCluster,
        make_fleet: Callable[..., Fleet] = Fleet,
    ) -> None:
        """Prepare the directory of the run. Raises ClientError if the history is not empty.

        `on_event` gets each fault and problem at once. During the rounds, it also gets the events
        of the metadata log, a moment after they have happened.

        `on_tick` is called many times a second, and may read `timeline`.

        With `make_cluster` and `make_fleet`, a comparison runs other brokers and clients.
        """
        self._make_cluster = make_cluster
        self._make_fleet = make_fleet
        self.options = options
        self._on_event = on_event
        self._on_tick = on_tick
        self.timeline = Timeline()
        self.problems: list[str] = []
        self._missed_limits: list[str] = []
        self._is_stuck = False  # True if a step has failed twice in the same way.
        self._may_lose_acks_1 = True
        self._load: Load | None = None  # The highest at which a limit was missed.
        self._judged: list[tuple[str, bool]] = []  # The expectations of the present round.
        self._file_topics = options.cluster_file.definition.topics if options.cluster_file else {}
        taken = [*self._file_topics, *(options.program.topics if options.program else ())]
        may_exist = options.bootstrap_servers or TOPIC in taken
        self.topic = f"{TOPIC}-{time.time_ns() // 10**6}" if may_exist else TOPIC
        self.partitions = [f"{self.topic}-{number}" for number in range(PARTITIONS)]
        self.directory = options.keep or Path(tempfile.mkdtemp(prefix="raftlog-chaos-"))
        self.directory.mkdir(parents=True, exist_ok=True)
        self.history = options.history or self.directory / "history.jsonl"
        if self.history.exists() and self.history.stat().st_size:
            option = "--dir" if options.history is None else "--history"
            raise ClientError(f"{self.history} already has a history; give a new {option}")
        self._pauses = None if options.is_tuned or options.program else ClientPauses()
        self.reader = HistoryReader(self.history, self._pauses)
        self.cluster: ChaosCluster | None = None
        self.fleet: Fleet | None = None
        self.watch: TopicWatch | None = None
        self.faults: Faults | None = None
        self._event_watch: EventWatch | None = None
        program = options.program
        # Faults aim at this topic, and the timeline shows its leaders.
        self._target_topic = self.topic if program is None else program.topics[-1]
        self._replay = Replay(self._target_topic)
        self._trial: Trial | None = None
        self._program_faults: ProgramFaults | None = None
        self._tap = None
        if program is not None:
            traffic = Traffic(program.input, self.timeline.now_s, program.output)
            self._tap = Tap(traffic, self.timeline.now_s)

    def run(self) -> Outcome:
        """Carry out the run, and stop all of its processes.

        Raises ClientError if the run is not possible. Errors of the cluster are in the outcome.
        """
        try:
            self._set_up()
            self.timeline.rounds_start_s = self.timeline.now_s()
            self._rounds()
            return self._conclude()
        finally:
            if self._trial is not None:
                self._trial.close()
            if self.watch is not None:
                self.watch.close()
            if self._event_watch is not None:
                self._event_watch.close()
            if self.fleet is not None:
                self.fleet.kill()
            if self.cluster is not None:
                self.cluster.close()

    def clean_up(self) -> None:
        """Delete the data, logs and history, unless the user chose the directory."""
        if self.options.keep is None:
            shutil.rmtree(self.directory, ignore_errors=True)

    # --- before ---

    def _set_up(self) -> None:
        servers = self._start_cluster()
        self._event_watch = EventWatch(servers, only_new=self.cluster is None)
        self._event_watch.start()
        self._may_lose_acks_1 = may_lose_acks_1(servers)
        self._create_topics(servers)
        self._start_clients(servers)
        if self.cluster is not None:
            self._start_program(self.cluster, servers)
            self.faults = self._make_faults(self.cluster, servers)

    def _start_program(self, cluster: ChaosCluster, servers: str) -> None:
        options = self.options
        if options.program is None or self._tap is None:
            return
        brokers = Brokers(Session(servers, timeout_s=ADMIN_TIMEOUT_S))
        self._trial = Trial(
            options.program,
            self._tap,
            self.timeline,
            brokers,
            servers=cluster.program_servers,
            directory=self.directory,
            log=self.log,
            sleep=self.sleep,
        )
        self._program_faults = ProgramFaults(
            self._trial, self.timeline, brokers, log=self.log, sleep=self.sleep
        )
        self._trial.start(servers, rate_per_s=options.rate_per_s, seed=options.seed)

    def _start_cluster(self) -> str:
        """Start the cluster unless it exists, and watch it. Returns its bootstrap servers."""
        options = self.options
        if options.bootstrap_servers is None:
            self.log(f"starting {options.nodes} nodes in {self.directory}; seed {options.seed}")
            self.cluster = self._make_cluster(
                options.nodes,
                directory=self.directory,
                settings=options.node_settings,
                seed=options.seed,
                in_namespaces=options.in_namespaces,
                in_racks=options.in_racks,
                former_python=options.former_python,
                spare=options.spare_nodes,
                wraps_disks=options.wraps_disks,
                has_client_proxies=options.has_client_proxies,
                tap=self._tap,
                tap_port=options.program.base_port if options.program else None,
            )
            self.cluster.start(self.cluster.nodes)
            servers = self.cluster.bootstrap_servers
            addresses = self.cluster.addresses
        else:
            servers = options.bootstrap_servers
            addresses = {
                number: (server.host, server.port)
                for number, server in enumerate(parse_servers(servers), 1)
            }
            self.log(f"using the cluster at {servers}, without faults")
        self.watch = TopicWatch(addresses, self._target_topic)
        if self.cluster is not None:
            self.watch.members = set(self.cluster.nodes)
        self.watch.start()
        if self.cluster is not None:
            self._wait_until(
                self._all_brokers_known, what="all nodes to be ready", timeout_s=READY_TIMEOUT_S
            )
        return servers

    def _start_clients(self, servers: str) -> None:
        """Start the clients, and wait for their first writes. Faults also wait for commits."""
        options = self.options
        is_probe = options.program is not None
        rate_per_s = PROBE_RATE_PER_S if is_probe else options.rate_per_s
        self.fleet = self._make_fleet(
            bootstrap_servers=servers,
            topic=self.topic,
            partitions=PARTITIONS,
            history=self.history,
            log=self.directory / "clients.log",
            rate_per_s=rate_per_s,
            is_probe=is_probe,
            observes=not options.isolates,
            racks=self._racks(),
            copies=options.copies,
            is_tuned=options.is_tuned,
            expects_loss=options.expects_loss,
            record_bytes=options.record_bytes,
        )
        missing = (
            "" if is_probe or len(self.fleet.libraries) > 1 else " (aiokafka is not installed)"
        )
        self.log(
            f"starting clients of {' and '.join(self.fleet.libraries)}{missing}: "
            f"{rate_per_s:.0f} writes/s"
        )
        self.fleet.start()
        began_ns = time.monotonic_ns()
        self._wait_until(
            lambda: self._resumed_s(began_ns) is not None,
            what="a first write to each partition",
            timeout_s=WARM_UP_TIMEOUT_S,
        )
        if self.cluster is not None:
            self._wait_for_commits(servers, self.fleet.librdkafka_groups)
        if (pauses := self._pauses) is not None:
            # Otherwise the first rebalance of a group would count as a pause.
            fleet = self.fleet
            self._wait_until(
                lambda: fleet.readers <= pauses.processes,
                what="a first read of each consumer",
                timeout_s=WARM_UP_TIMEOUT_S,
            )

    def _wait_for_commits(self, servers: str, groups: set[str]) -> None:
        def have_committed() -> bool:
            with suppress(ClientError):
                return all(len(commits_of(brokers, group)) >= PARTITIONS for group in groups)
            return False

        with Brokers(Session(servers, timeout_s=ADMIN_TIMEOUT_S)) as brokers:
            self._wait_until(
                have_committed, what="a first commit of each group", timeout_s=WARM_UP_TIMEOUT_S
            )

    def _make_faults(self, cluster: ChaosCluster, servers: str) -> Faults:
        assert self.watch is not None
        assert self.fleet is not None
        program = self._program_faults
        brokers = Brokers(Session(servers, timeout_s=ADMIN_TIMEOUT_S))
        return Faults(
            cluster,
            self.watch,
            self.timeline,
            rng=random.Random(self.options.seed),
            log=self.log,
            sleep=self.sleep,
            fleet=self.fleet,
            # Errors are ignored, because a preferred leader may be down.
            elect=lambda: connect(ElectionAdmin, brokers).elect_leaders(on_error=lambda *_: None),
            read_followers=lambda: self.reader.rack_reads.followers(
                since_ns=time.monotonic_ns() - int(READ_LATELY_S * NS_PER_S)
            ),
            moves=Moves(
                self._target_topic,
                nodes=list(cluster.nodes),
                brokers=brokers,
                sleep=self.sleep,
                rng=random.Random(self.options.seed),
            ),
            work=FullDiskWork(brokers, self.sleep),
            coordinator_of_program=program.coordinator if program else lambda _: -1,
        )

    def _racks(self) -> list[str]:
        if self.cluster is None or not self.options.in_racks:
            return []
        return [rack_of(node_id) for node_id in self.cluster.nodes]

    def _all_brokers_known(self) -> bool:
        assert self.watch is not None
        assert self.cluster is not None
        return self.watch.newest().brokers >= set(self.cluster.nodes)

    def _create_topics(self, servers: str) -> None:
        if (file := self.options.cluster_file) is not None:
            self._apply(file, servers)
        with Brokers(Session(servers, timeout_s=READY_TIMEOUT_S)) as brokers:
            # An existing cluster may have other defaults, so the topics get their own values.
            settings = self.options.settings
            usual = min(REPLICATION_MAX, len(brokers.node_ids()))
            replicas = int(settings.get("default.replication.factor", usual))
            in_sync = int(settings.get("min.insync.replicas", max(1, replicas - 1)))
            configs = {"min.insync.replicas": in_sync}
            program = self.options.program
            names = [self.topic, *(program.topics if program else ())]
            if self.options.copies:
                names += [copy_topic(self.topic, library) for library in (LIBRDKAFKA, AIOKAFKA)]
            names = [name for name in names if name not in self._file_topics]
            connect(TopicAdmin, brokers).create_topics(
                names, partitions=PARTITIONS, replication_factor=replicas, configs=configs
            )

    def _apply(self, file: ClusterFile, servers: str) -> None:
        """The run writes to each partition of a program's topics, and aims faults by number."""
        topics = dict(file.definition.topics)
        for name in self.options.program.topics if self.options.program else ():
            if name in topics:
                if topics[name].partitions not in (None, PARTITIONS):
                    self.log(f"topic {name} gets {PARTITIONS} partitions, as in every run")
                topics[name] = topics[name]._replace(partitions=PARTITIONS)
        fitted = replace(file, definition=replace(file.definition, topics=topics))
        for line in apply_at_start(Session(servers), fitted, self.directory / LOGINS_FOLDER):
            self.log(line)

    # --- during ---

    def log(self, text: str) -> None:
        self._on_event(self.timeline.event(text))

    def sleep(self, seconds: float) -> None:
        """Wait, and keep observing the run.

        Meanwhile, this reads the history and the state of the cluster, reports processes that ended
        unexpectedly, and calls `on_tick`.
        """
        until_s = time.monotonic() + seconds
        while True:
            self.reader.read_new()
            self.timeline.acknowledged = self.reader.per_second
            self.timeline.latencies_s = self.reader.latencies_s
            if self._event_watch is not None:
                self._take_cluster_events(self._event_watch)
            if self.watch is not None:
                self.timeline.sample(self.watch.newest())
            if self.faults is not None:
                self._add_problems(self.faults.check())
            if self.fleet is not None:
                self._add_problems(self.fleet.restart_ended())
            if self._trial is not None:
                self._add_problems(self._trial.tick())
            if self._program_faults is not None:
                self._add_problems(self._program_faults.proofs.take_problems())
            self._on_tick()
            left_s = until_s - time.monotonic()
            if left_s <= 0:
                return
            time.sleep(min(left_s, TICK_S))

    def _take_cluster_events(self, watch: EventWatch) -> None:
        timeline = self.timeline
        events = watch.take()
        timeline.add_cluster_events(events, self._replay)
        for event in timeline.told(events):
            if timeline.rounds_start_s is not None and event.at_s >= timeline.rounds_start_s:
                self._on_event(event)
        if watch.refusal is not None and timeline.no_history is None:
            timeline.no_history = watch.refusal
            self.log(f"{watch.refusal}; leaders and ISRs are polled instead")

    def _add_problems(self, problems: list[str]) -> None:
        for problem in problems:
            self.problems.append(problem)
            self.log(problem)

    def _wait_until(self, condition: Callable[[], bool], *, what: str, timeout_s: float) -> None:
        deadline_s = time.monotonic() + timeout_s
        while not condition():
            if time.monotonic() > deadline_s:
                raise ClientError(
                    f"timed out after {timeout_s:.0f} s while waiting for {what}; "
                    f"the logs are in {self.directory}"
                )
            self.sleep(TICK_S)

    def _rounds(self) -> None:
        end_s = time.monotonic() + self.options.seconds
        assert self.fleet is not None
        if self.faults is None:
            while self.options.copies and end_s - time.monotonic() > 2 * CLIENTS_KILLED_EVERY_S:
                self.sleep(CLIENTS_KILLED_EVERY_S)
                self.log("killing all clients and starting new ones")
                self.fleet.replace_all()
            self.sleep(end_s - time.monotonic())
            return
        for number, scenario in enumerate(self.options.rounds, 1):
            self.log(f"round {number}: {scenario.name} - {scenario.title}")
            for part in scenario.rounds:
                if part is not scenario:
                    self.log(f"{part.name}: {part.title}")
                limit_s = part.repeated_limit_s if number > 1 else part.writes_resume_within_s
                self._round(replace(part, writes_resume_within_s=limit_s), self.faults)
                if not self._has_program_continued():
                    return
            if self._is_stuck:
                self.log("no more rounds start, because a step has failed again in the same way")
                return
            if time.monotonic() >= end_s:
                return

    def _has_program_continued(self) -> bool:
        """Wait until the user's program works again. Return False if no more faults can test it."""
        if self._trial is None:
            return True
        if (problem := self._trial.await_recovery()) is not None:
            self._add_problems([problem])
        elif self._trial.is_finished:
            self._trial.not_tested.append("any further fault, because the program has finished")
        return problem is None and not self._trial.is_finished

    def _carry_out(self, scenario: Scenario, faults: Faults) -> dict[str, int]:
        """Carry out the steps, and check what each expects before the next one.

        The repair that ends the round is treated like one more step: it comes after a pause, and
        waits for what is expected. Otherwise the last step's fault would last no time.

        Returns the times of the first fault and of the last repair, under the keys "fault" and
        "cure".
        """
        moments: dict[str, int] = {}
        first_fault = len(self.timeline.faults)
        expected = None
        for step in scenario.steps:
            self.sleep(step.after_s)
            self._check_expected(scenario.name, expected)
            began_ns = time.monotonic_ns()
            earlier_faults = len(self.timeline.faults)
            if not step.is_repair:
                moments.setdefault("fault", began_ns)
            owner = self._program_faults if step.do in PROGRAM_ACTIONS else faults
            try:
                getattr(owner, f"do_{step.do}")(**step.arguments)
            except ClientError as error:
                if (
                    self._trial is not None
                    and scenario.optional
                    and isinstance(error, Inapplicable)
                ):
                    self._trial.not_tested.append(f"{scenario.name}, because {error}")
                    self.log(f"not tested, because {error}")
                    return moments
                problem = f"{scenario.name}: {step.do} failed: {error}"
                if problem in self.problems:
                    self._is_stuck = True
                else:
                    self._add_problems([problem])
                return moments
            if step.is_repair:
                moments["cure"] = time.monotonic_ns()
            # A step without a fault of its own, such as a repair, refers to those of its round.
            has_fault = len(self.timeline.faults) > earlier_faults
            expected = _Expected(
                step.expect, began_ns, earlier_faults if has_fault else first_fault
            )
        if self.timeline.has_fault or not all(map(is_awaited, scenario.steps[-1].expect)):
            self.sleep(REPAIR_AFTER_S)
        self._check_expected(scenario.name, expected)
        # Without a majority, the cluster can do what the round expects only after the repair.
        if self.timeline.has_fault and faults.has_majority:
            since_ns = moments.get("fault", began_ns)
            self._await(_Expected(scenario.expected_of_round, since_ns, first_fault))
        return moments

    def _await(self, expected: _Expected) -> list[str]:
        """Wait until the expected things have happened, and return those that are missing."""
        deadline_s = time.monotonic() + EXPECTED_WITHIN_S
        while missing := unmet(expected.names, self._observe(expected)):
            if not any(map(is_awaited, missing)) or time.monotonic() >= deadline_s:
                break
            self.sleep(TICK_S)
        return missing

    def _check_expected(self, scenario_name: str, expected: _Expected | None) -> None:
        """Wait until the expected things have happened. Each that is missing is a problem."""
        if expected is None or not expected.names:
            return
        missing = self._await(expected)
        self._judged += ((name, name not in missing) for name in expected.names)
        if met := [name for name in expected.names if name not in missing]:
            self.log(f"as expected: {', '.join(met)}")
        self._add_problems([f"{scenario_name}: {describe_unmet(name)}" for name in missing])

    def _observe(self, expected: _Expected) -> Observed:
        assert self.watch is not None
        timeline = self.timeline
        since_s = self._at_s(expected.since_ns)
        faults = timeline.faults[expected.first_fault :]
        return Observed(
            struck={node_id for fault in faults for node_id in fault.struck},
            views=timeline.views_since(since_s),
            polled=self.watch.newest(),
            events=timeline.cluster_events_since(since_s),
            write_pause_s=self.reader.longest_silence_s(
                self.partitions, since_ns=expected.since_ns
            ),
        )

    def _round(self, scenario: Scenario, faults: Faults) -> None:
        """Carry out the steps, heal all faults, and measure the recovery."""
        began_ns = time.monotonic_ns()
        earlier_faults = len(self.timeline.faults)
        self._judged = []
        moments = self._carry_out(scenario, faults)
        needs_repair = self.timeline.has_fault
        if self._program_faults is not None:
            self._program_faults.do_repair_program()
        faults.heal_all()
        if needs_repair:
            moments["cure"] = time.monotonic_ns()
        measured_ns = moments.get("cure" if scenario.measure == "cure" else "fault", began_ns)
        healed_s = time.monotonic()
        took_s = self._wait_resumed(measured_ns, limit_s=scenario.writes_resume_within_s)
        in_sync_s = self._wait_in_sync(healed_s)
        if self._pauses is not None or scenario.repair_pauses_s_max is not None:
            # The return of a replica to the ISR may still cause a pause.
            self.sleep(CALM_S + (scenario.repair_pauses_s_max or 0))
        silence_ns = self.reader.longest_silence_ns(
            self.partitions, since_ns=moments.get("fault", began_ns)
        )
        pause_start_s, pause_end_s = map(self._at_s, silence_ns)
        if scenario.measure != "cure" and took_s is not None:
            took_s = pause_end_s - pause_start_s
        if scenario.measure == "pace" and took_s is not None:
            slow_for_s = self._slow_for_s(scenario, measured_ns, earlier_faults)
            took_s = None if slow_for_s is None else max(took_s, slow_for_s)
        since_ns = moments.get("fault", began_ns)
        self._check_expected(
            scenario.name, _Expected(scenario.expected_of_round, since_ns, earlier_faults)
        )
        resumption = Resumption(
            scenario.name,
            self._at_s(measured_ns),
            scenario.writes_resume_within_s,
            took_s,
            in_sync_s,
            is_from_repair=scenario.measure == "cure",
            faults=tuple(self.timeline.faults[earlier_faults:]),
            silence_s=(pause_start_s, pause_end_s),
            expected=tuple(self._judged),
            is_of_pace=scenario.measure == "pace",
        )
        self._note_resumption(scenario, resumption)
        if self._pauses is not None:
            self._check_pause(scenario, "of a client", measured_ns, scenario.writes_resume_within_s)
        if scenario.repair_pauses_s_max is not None:
            repaired_ns = int(healed_s * NS_PER_S)
            self._check_pause(
                scenario, "after the repair", repaired_ns, scenario.repair_pauses_s_max
            )
        if scenario.reads_resume_within_s is not None:
            self._check_reads(
                scenario.name,
                measured_ns=measured_ns,
                healed_ns=int(healed_s * NS_PER_S),
                limit_s=scenario.reads_resume_within_s,
            )

    def _slow_for_s(self, scenario: Scenario, since_ns: int, first_fault: int) -> int | None:
        """Return how long writes waited for a slow node, or None if they did until its repair."""
        bands = (fault.outage for fault in self.timeline.faults[first_fault:])
        kinds = ("disk slow", "slow", "starved")
        end_s = max((band.end_s or 0.0 for band in bands if band.kind in kinds), default=0.0)
        end_ns = int((self.timeline.began_s + end_s) * NS_PER_S)
        return self.reader.slow_for_s(
            since_ns=since_ns, end_ns=end_ns, slow_s=scenario.slow_write_s
        )

    def _check_pause(self, scenario: Scenario, what: str, since_ns: int, limit_s: float) -> None:
        if self._pauses is None:
            pause_s = self.reader.longest_silence_s(self.partitions, since_ns=since_ns)
            whose = "all producers"
        else:
            longest = partial(self._pauses.longest, since_ns=since_ns, end_ns=time.monotonic_ns())
            # No broker can free aiokafka from a vanished machine.
            pause_s, whose = longest(prefix=LIBRDKAFKA_PREFIX if scenario.vanishes else "")
            any_pause_s, client = longest()
            if any_pause_s > pause_s:
                self.log(f"longest pause of aiokafka: {any_pause_s:.1f} s, {client} (no limit)")
        text = f"longest pause {what}: {pause_s:.1f} s, {whose} (limit {limit_s:g} s)"
        self.log(text)
        if pause_s > limit_s:
            self._miss_limit(f"{scenario.name}: {text}")

    def _miss_limit(self, problem: str) -> None:
        """Note a problem that a slow machine can cause, too, and the machine's load."""
        self.problems.append(problem)
        self._missed_limits.append(problem)
        if (load := Load.now()) is not None:
            self._load = max(load, self._load or load)

    def _check_reads(self, name: str, *, measured_ns: int, healed_ns: int, limit_s: float) -> None:
        """Check that consumers read from all followers again, and did not stall for too long.

        `Scenario` describes the limit.
        """
        reads = self.reader.rack_reads
        racks = self._racks()
        in_sync_ns = time.monotonic_ns()
        deadline_s = time.monotonic() + limit_s
        while True:
            unread = self._unread_followers(in_sync_ns)
            if not unread and reads.have_all_read(racks, self.partitions, since_ns=healed_ns):
                break
            if time.monotonic() > deadline_s:
                break
            self.sleep(TICK_S)
        if unread:
            problem = (
                f"{name}: {limit_s:g} s after all replicas were in sync, "
                f"no consumer reads from {named(unread)}"
            )
            self._add_problems([problem])

        silence_s = reads.longest_silence_s(racks, self.partitions, since_ns=measured_ns)
        text = f"longest time in which a rack read nothing from a partition: {silence_s:.1f} s"
        self.log(f"{text} (limit {limit_s:g} s)")
        if silence_s > limit_s:
            self._miss_limit(f"{name}: {text}, limit {limit_s:g} s")

    def _unread_followers(self, since_ns: int) -> list[int]:
        """The followers from which no consumer has read since this time."""
        assert self.watch is not None
        partitions = self.watch.newest().partitions
        following = {
            node_id
            for partition in partitions
            for node_id in partition.isr
            if node_id != partition.leader
        }
        return sorted(following - self.reader.rack_reads.followers(since_ns=since_ns).keys())

    def _at_s(self, monotonic_ns: int) -> float:
        return monotonic_ns / NS_PER_S - self.timeline.began_s

    def _note_resumption(self, scenario: Scenario, resumption: Resumption) -> None:
        at_s = resumption.at_s
        took_s = resumption.took_s
        self.timeline.resumptions.append(resumption)
        what = MEASURES[scenario.measure].description
        taken = "not in time" if took_s is None else f"{took_s:.1f} s"
        if self._trial is None or not resumption.in_time:
            self.log(f"{what}: {taken} (limit {scenario.writes_resume_within_s:g} s)")
        if not resumption.in_time:
            # Writes that never resume are more than slow.
            note = self.problems.append if took_s is None else self._miss_limit
            note(
                f"{scenario.name} at {at_s:.0f} s: {what}: {taken}, "
                f"limit {scenario.writes_resume_within_s:g} s"
            )
        if resumption.in_sync_s is None:
            self.problems.append(
                f"{scenario.name} at {at_s:.0f} s: "
                f"not all replicas were in sync {IN_SYNC_WITHIN_S:.0f} s after the repair"
            )

    def _resumed_s(self, after_ns: int) -> float | None:
        """Return how long it took until all partitions acknowledged a write, or None if not yet."""
        times = [
            self.reader.resumed_ns(partition, after_ns=after_ns) for partition in self.partitions
        ]
        known = [time_ns for time_ns in times if time_ns is not None]
        return (max(known) - after_ns) / NS_PER_S if len(known) == len(times) else None

    def _wait_resumed(self, after_ns: int, *, limit_s: float) -> float | None:
        deadline_s = time.monotonic() + limit_s + PATIENCE_S
        while (took_s := self._resumed_s(after_ns)) is None and time.monotonic() < deadline_s:
            self.sleep(TICK_S)
        return took_s

    def _wait_in_sync(self, healed_s: float) -> float | None:
        assert self.watch is not None
        while not self.watch.agree_since(healed_s):
            if time.monotonic() > healed_s + IN_SYNC_WITHIN_S:
                return None
            self.sleep(TICK_S)
        return time.monotonic() - healed_s

    # --- after ---

    def _conclude(self) -> Outcome:
        """Stop the clients, read all partitions, and check the history."""
        assert self.fleet is not None
        self.sleep(CALM_S)
        self.timeline.rounds_end_s = self.timeline.now_s()
        program = None
        if self._trial is not None:
            if not self.timeline.faults:
                self._add_problems(["no fault has met the program, so it was not tested"])
            program = self._trial.conclude()
            self._add_problems(self._trial.final_problems)
        self.log("stopping the clients")
        self._add_problems(self.fleet.stop(self.sleep))
        self.log("reading all partitions from the beginning")
        self._add_problems(
            [f"final reads are incomplete: {line}" for line in self.fleet.read_finally(self.sleep)]
        )
        self.timeline.note_missing_events()
        self.log("checking the history")
        verdict = check_history(self.history, may_lose_acks_1=self._may_lose_acks_1)
        self.reader.read_new()
        from_followers = self.reader.rack_reads.from_followers if self.options.in_racks else None
        if from_followers == 0:
            self._add_problems(
                ["no record was read from a follower, so such reads were not tested"]
            )
        if self.options.expects_loss and not verdict.acks_all.lost:
            self._add_problems([describe_unmet(LOSS)])
        return Outcome(
            verdict,
            self.timeline,
            list(dict.fromkeys(self.problems)),
            self.fleet.libraries,
            self.history,
            self.reader.unsure,
            from_followers,
            tuple(self.options.tuned),
            expects_loss=self.options.expects_loss,
            missed_limits=tuple(dict.fromkeys(self._missed_limits)),
            load=self._load,
            program=program,
        )
