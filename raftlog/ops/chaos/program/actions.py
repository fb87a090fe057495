"""The faults that aim at the user's program. They are actions like those of faults.py."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from statistics import median
from typing import Final

from raftlog.base.system.processes import CAN_PAUSE, has_been_paused, set_group_paused
from raftlog.clients.admin.configs import ConfigAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.lookups import GROUP, TRANSACTION

from ..proofs import Proofs
from ..roles import GROUP_COORDINATOR
from ..timeline import PROGRAM_LANE, REQUESTS_LANE, Fault, Timeline
from .instances import Instance
from .tap import Held
from .trial import Trial

SIZE_CONFIG: Final = "max.message.bytes"
SPREAD_S: Final = 0.5  # The cluster knows of a new config, or of a closed connection, after this.
AWAKE_S: Final = 2.0  # The time in which a frozen instance finishes what it was doing.
POLL_S: Final = 0.1
FIRST_COMMIT_S: Final = 35.0  # Kafka Streams commits every 30 s by default.
HELD_RECORDS_S: Final = 1.0  # A commit this long after a fault of writes passes some of them.
REQUEST_TIMEOUT_S: Final = 60.0  # A program that works in batches may be silent for this long.


class Inapplicable(ClientError):
    """The program does not do what a fault aims at."""


class ProgramFaults:
    """The action NAME is the method `do_NAME`. Each raises ClientError if it is not possible."""

    def __init__(
        self,
        trial: Trial,
        timeline: Timeline,
        brokers: Brokers,
        *,
        log: Callable[[str], None],
        sleep: Callable[[float], None],
    ) -> None:
        self._trial = trial
        self._tap = trial.tap
        self._traffic = trial.tap.traffic
        self._instances = trial.instances
        self._timeline = timeline
        self._brokers = brokers
        self._log = log
        self._sleep = sleep
        self.proofs = Proofs(sleep)
        self._paused: list[Instance] = []
        self._is_refusing = False
        self._has_awaited_commit = False
        self._write_fault_s: float | None = None  # When its writes last began to fail.

    def coordinator(self, role: str) -> int:
        """Return the node that coordinates the program's group, or its transactions."""
        is_of_group = role == GROUP_COORDINATOR
        keys = self._traffic.groups if is_of_group else self._traffic.transactional_ids
        self._require(bool(keys), "has no group" if is_of_group else "has no transactions")
        node_id, _, _ = self._brokers.coordinator(max(keys), GROUP if is_of_group else TRANSACTION)
        return node_id

    def _require(self, is_given: bool, otherwise: str) -> None:
        if self._trial.is_finished:
            raise Inapplicable("the program has finished")
        if not is_given:
            raise Inapplicable(f"the program {otherwise}")

    def _require_process(self) -> None:
        has_command = bool(self._trial.program.command)
        # If it has ended, it is about to be started again.
        while has_command and not self._instances.running and not self._trial.is_finished:
            self._sleep(POLL_S)
        self._require(has_command, "was started by hand")

    def _record(self, lane: str, kind: str, text: str) -> None:
        self._timeline.faults.append(Fault(text, self._timeline.begin(lane, kind, text)))
        self._log(text)

    def do_hold_writes(self) -> None:
        """Let no write of the program reach a broker, until `repair_program` or `kill_program`.
        Its commits still do.
        """
        self._require(bool(self._traffic.acks), "writes to no topic")
        self._record(REQUESTS_LANE, "held", "held back the program's writes")
        self._hold(Held.WRITES, otherwise="the program has sent no write to hold back")
        self._write_fault_s = self._timeline.now_s()

    def do_hold_commits(self) -> None:
        """Let no commit of the program reach a broker, until `repair_program` or `kill_program`.
        Its writes still do.
        """
        self._require_commits()
        self._record(REQUESTS_LANE, "held", "held back the program's commits")
        self._hold(Held.COMMITS, otherwise="the program has sent no commit to hold back")

    def _require_commits(self) -> None:
        traffic = self._traffic
        if traffic.groups and not self._has_awaited_commit:
            self._has_awaited_commit = True
            self._trial.wait(lambda: bool(traffic.commit_times_s), FIRST_COMMIT_S)
        self._require(bool(traffic.commit_times_s), "commits no offsets")

    def _hold(self, kind: Held, *, otherwise: str) -> None:
        count = self._tap.held_count
        self._tap.holding = kind
        self._await_request(lambda: self._tap.held_count > count, otherwise=otherwise)

    def _await_request(self, has_come: Callable[[], bool], *, otherwise: str) -> None:
        """Wait for the request of the program that proves a fault."""
        self._trial.wait(lambda: has_come() or self._trial.is_finished, REQUEST_TIMEOUT_S)
        if self._trial.is_finished and not has_come():
            raise Inapplicable("the program has finished")
        self.proofs.require(has_come, otherwise=otherwise)

    def do_drop_answer(self) -> None:
        """Store the program's next write, but close its connection before the answer."""
        self._require(bool(self._traffic.acks - {"0"}), "waits for no answer to a write")
        self._record(REQUESTS_LANE, "dropped", "dropped the answer to a write of the program")
        self._tap.drops_answer = True
        self._await_request(
            lambda: not self._tap.drops_answer,
            otherwise="the program has sent no write whose answer could be dropped",
        )
        self._timeline.finish(lane=REQUESTS_LANE, kind="dropped")

    def do_refuse_writes(self) -> None:
        """Let the output topic refuse all records as too large, until `repair_program`. Clients do
        not retry that. The program may end.
        """
        topic = self._trial.program.output
        self._require(topic is not None, "has no --output")
        self._require(bool(self._traffic.acks - {"0"}), "waits for no answer to a write")
        assert topic is not None
        count = len(self._traffic.refusal_times_s)
        self._trial.may_end = self._is_refusing = True
        self._record(REQUESTS_LANE, "refused", f"made {topic} refuse the program's writes")
        connect(ConfigAdmin, self._brokers).alter_configs("topic", topic, configs={SIZE_CONFIG: 1})
        self._await_request(
            lambda: len(self._traffic.refusal_times_s) > count,
            otherwise=f"{topic} has refused no write",
        )
        self._write_fault_s = self._timeline.now_s()

    def do_kill_program(self, at_commit: bool = False) -> None:
        """Kill the program with SIGKILL, and start it again. Its held requests are lost. After
        `hold_writes` or `refuse_writes`, it first gets the time for its next periodic commit.
        """
        self._require_process()
        if self._write_fault_s is not None:
            self._await_periodic_commit(self._write_fault_s + HELD_RECORDS_S)
            self._write_fault_s = None
            self._require_process()
        if at_commit:
            self._require_commits()
            self._hold(Held.ANSWERS_TO_COMMITS, otherwise="the program has stored no commit")
        held = self._tap.holding
        when = "" if held is None else f" while its {held} were held back"
        killed = list(self._instances.running)
        self._instances.kill(killed)
        self._paused = []
        self._tap.discard_held()
        self._timeline.finish(lane=PROGRAM_LANE)
        text = f"killed the program{' right after a commit' if at_commit else when}"
        self._record(PROGRAM_LANE, "down", text)
        self._timeline.finish(lane=REQUESTS_LANE, kind="held")
        self.proofs.require(
            lambda: all(each.process.returncode for each in killed),
            otherwise="the program had ended before it was killed",
        )
        self._trial.may_end = True  # It may give up while it waits for what the dead one has left.
        self._trial.restart()
        self._timeline.finish(lane=PROGRAM_LANE)

    def _await_periodic_commit(self, since_s: float) -> None:
        """A commit that is ahead of its writes loses records only if it precedes the crash."""
        times_s = self._traffic.commit_times_s
        if not self._traffic.groups or (self._has_awaited_commit and not times_s):
            return
        gaps_s = [later - earlier for earlier, later in pairwise(times_s) if later < since_s]
        interval_s = min(median(gaps_s) + SPREAD_S, REQUEST_TIMEOUT_S) if gaps_s else FIRST_COMMIT_S
        left_s = since_s + interval_s - self._timeline.now_s()
        self._trial.wait(lambda: bool(times_s) and times_s[-1] > since_s, left_s)
        self._has_awaited_commit = True
        if not times_s:
            self._trial.not_tested.append(
                "a commit that is ahead of its writes, because the program has committed no offset"
            )

    def do_pause_program(self) -> None:
        """Freeze the program with SIGSTOP until `repair_program`, and end its group session. It may
        end afterwards. Not on Windows.
        """
        self._require_process()
        self._require(CAN_PAUSE, "can't be frozen on this system")
        self._trial.may_end = True
        self._paused = list(self._instances.running)
        for instance in self._paused:
            set_group_paused(instance.process, True)
        self._record(PROGRAM_LANE, "paused", "froze the program")
        self.proofs.require(
            lambda: has_been_paused(self._paused[-1].process),
            otherwise="froze the program, but its process still runs",
        )
        self._trial.expire_sessions()

    def do_start_program(self) -> None:
        """Start a second instance, so that the group rebalances. `repair_program` stops the older
        one. Either may end.
        """
        self._require_process()
        self._require(bool(self._traffic.groups), "has no group")
        # A program that chooses its partitions itself may commit to a group without joining it.
        self._require(bool(self._traffic.takeover_count), "does not join its group")
        self._trial.may_end = True
        count = self._traffic.takeover_count
        self._instances.start()
        second = self._instances.running[-1]
        self._record(PROGRAM_LANE, "twice", "started a second instance of the program")
        self._await_request(
            lambda: self._traffic.takeover_count > count or second not in self._instances.running,
            otherwise="the second instance has not joined the group",
        )
        if self._traffic.takeover_count == count and second not in self._instances.running:
            raise Inapplicable("a second instance of the program has ended at once")

    def do_repair_program(self) -> None:
        """End all faults of the program and of its requests."""
        self._tap.holding = None
        self._tap.drops_answer = False
        if self._is_refusing and (topic := self._trial.program.output) is not None:
            connect(ConfigAdmin, self._brokers).alter_configs("topic", topic, unset=SIZE_CONFIG)
            self._is_refusing = False
            self._sleep(SPREAD_S)
        for instance in self._paused:
            set_group_paused(instance.process, False)
        if self._paused:
            self._paused = []
            self._log("the program continues")
            self._sleep(AWAKE_S)
        if older := self._instances.running[:-1]:
            self._instances.stop(older, self._sleep)
            self._log("stopped the older instance of the program")
        if self._is_twice:  # An instance that has ended may not have left its group.
            self._sleep(SPREAD_S)
            self._trial.expire_sessions(spared=self._tap.connected_members)
        self._timeline.finish(lane=PROGRAM_LANE)
        self._timeline.finish(lane=REQUESTS_LANE)

    @property
    def _is_twice(self) -> bool:
        return any(band.kind == "twice" and band.end_s is None for band in self._timeline.bands)
