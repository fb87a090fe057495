"""One program in a chaos run, from its start to its verdict.

The run first waits until the program works. A short phase without faults then shows which records
arrive at all. After each round, it waits until the program has continued. Only the records from the
start of that phase to the end of the last round are checked.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from raftlog.base.text.display import counted
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.groups import GroupAdmin
from raftlog.clients.admin.transactions import TransactionAdmin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from ..roles import PARTITIONS
from ..timeline import PROGRAM_LANE, Fault, Timeline
from .arrivals import OutputTopic, PrintedIds, Query, fields_with, ids_in_topic
from .feed import Examples, Feed, first_number_after
from .instances import Instance, Instances, with_last_lines
from .ledger import (
    LOST,
    REORDERED,
    Arrival,
    Expected,
    Finding,
    copies_by_example,
    findings_in,
    log_words,
    missing_in,
    reused_ids,
)
from .plan import ONE_WORD, Program
from .tap import Tap
from .verdict import KINDS, ProgramVerdict, examples_of, failing_kinds, longest_gap_s

TICK_S: Final = 0.1
START_TIMEOUT_S: Final = 60.0
BY_HAND_TIMEOUT_S: Final = 600.0
WRONG_IDS_S: Final = 10.0  # After this long with results that all have other ids, the run ends.
OTHER_LINES_MAX: Final = 5  # The command of --arrived may print a heading before any result.
# The program may wait for a session of 45 s and for a transaction of 60 s.
CONTINUE_TIMEOUT_S: Final = 120.0
STRAGGLERS_S: Final = 10.0  # A missing record may still come this long after later ones.
UNCOMMITTED_S: Final = 45.0  # The same without a commit. A share group locks a record for 30 s.
CALM_RECORDS_MIN: Final = 60
CALM_S_MIN: Final = 3.0
# The feed slows down while the program is this far behind, so that a slow one can catch up.
BACKLOG_MIN: Final = 300
RESTART_PAUSE_S: Final = 1.0
ENDS_MAX: Final = 3
SHORT_SESSIONS: Final = (
    "the run ends the session and the transaction of a dead instance at once. In production, such "
    "a pause also lasts until they time out"
)


class Trial:
    """Call `tick` many times a second, and `close` at the end. The methods raise ClientError."""

    def __init__(
        self,
        program: Program,
        tap: Tap,
        timeline: Timeline,
        brokers: Brokers,
        *,
        servers: str,
        directory: Path,
        log: Callable[[str], None],
        sleep: Callable[[float], None],
    ) -> None:
        """`brokers` is for the run's own requests, and `servers` are the program's addresses."""
        self.program = program
        self.tap = tap
        self.instances = Instances(program.command, servers=servers, directory=directory)
        self.may_end = False  # True while a fault gives the program a good reason to end.
        self.not_tested: list[str] = []
        self.final_problems: list[str] = []  # Those that `conclude` has found.
        self._traffic = tap.traffic
        self._timeline = timeline
        self._brokers = brokers
        self._servers = servers
        self._log = log
        self._sleep = sleep
        self._opened = ExitStack()
        self._feed: Feed | None = None
        self._results: OutputTopic | Query = Query(program.arrived, sleep)
        self._printed = PrintedIds(program.pattern or ONE_WORD)
        self._logs_ids = False  # True if a producer prints its ids on its standard error.
        self._expected: list[Expected] = []
        self._first_checked = 0
        self._copies: dict[int, int] = {}  # How often each example arrives without faults.
        self._backlog_max = math.inf
        self._reached_count = 0  # The feed had written this many when the newest result was due.
        self._awaited_count = 0
        self._has_stalled = False
        self._notes: dict[str, None] = {}
        self._is_checking = False
        self.is_finished = False  # True if a producer has ended after its last record.
        self._restart_s: float | None = None
        self._end_count = 0

    # --- before the faults ---

    def start(self, own_servers: str, *, rate_per_s: float, seed: int) -> None:
        """Start the program, and learn which records arrive without faults."""
        program = self.program
        now_s = self._timeline.now_s
        if program.output is not None:
            field = program.output_field
            self._results = OutputTopic(own_servers, program.output, field=field, now_s=now_s)
            self._opened.callback(self._results.close)
        if program.printed is not None:
            self._printed.take(program.printed)  # These lines are from an earlier run.
        examples = Examples(program.examples, program.id)
        if program.input is not None:
            self._feed = Feed(
                own_servers,
                program.input,
                examples,
                first_number=first_number_after(each.id for each in self._arrivals()),
                rate_per_s=rate_per_s,
                seed=seed,
                now_s=now_s,
            )
            self._expected = self._feed.records
            self._opened.callback(self._feed.close)

        if program.command:
            self._log(f"starting the program with KAFKA_BOOTSTRAP_SERVERS={self._servers}")
            self.instances.start()
        else:
            self._log(f"start your program now, with KAFKA_BOOTSTRAP_SERVERS={self._servers}")
        self._await_first_results()
        self._log("the program works; checking it without faults")
        self._learn_without_faults(len(examples))
        self._is_checking = True

    def _await_first_results(self) -> None:
        timeout_s = START_TIMEOUT_S if self.program.command else BY_HAND_TIMEOUT_S
        deadline_s = time.monotonic() + timeout_s
        wrong_since_s = math.inf
        earlier_count = len(self._arrivals()) + OTHER_LINES_MAX
        while not self._has_results_after(0):
            has_only_other_ids = len(self._arrivals()) > earlier_count and not self._reached_count
            wrong_since_s = min(wrong_since_s, time.monotonic()) if has_only_other_ids else math.inf
            if time.monotonic() > min(deadline_s, wrong_since_s + WRONG_IDS_S):
                raise ClientError(self._with_last_lines(self._why_nothing_arrives(timeout_s)))
            self._sleep(TICK_S)
            self._logs_ids = self._logs_ids or self._has_logged_an_id()
        # A program that works in batches needs a whole one.
        self._backlog_max = max(BACKLOG_MIN, 2 * len(self._expected))

    def _has_logged_an_id(self) -> bool:
        """True if the pattern finds the id of a record only on the program's standard error."""
        program = self.program
        if program.pattern is None or program.printed is not None or self._expected:
            return False
        logged = set(PrintedIds(program.pattern).take(self.instances.started[-1].errors))
        return any(each.id in logged for each in self._arrivals())

    def _why_nothing_arrives(self, timeout_s: float) -> str:
        program = self.program
        traffic = self._traffic
        results = self._results
        if not traffic.has_connected:
            return (
                f"the program has not connected in {timeout_s:.0f} s. It must use the address in "
                "the variable KAFKA_BOOTSTRAP_SERVERS, or get {bootstrap} as an argument. "
                "If its address is fixed, give that port with --base-port"
            )
        if traffic.has_other_protocol:
            return "the program seems to use TLS, but the run's cluster speaks plain text"
        if not self._expected:
            return (
                "the program has printed no id of a record. It must print each in a line of its "
                "own on its standard output, or --pattern must find it in its log, as in "
                "--pattern 'sent (\\S+)'"
            )
        example = self._expected[-1].id
        if isinstance(results, Query):
            printed = repr(results.arrivals[-1].id) if results.arrivals else "nothing"
            return results.failure or (
                f"the command of --arrived does not print ids such as {example} for each partition "
                f"(it prints {printed}); with --id, name the field of the input that it prints"
            )
        if program.input is not None and not traffic.written_topics:
            return (
                f"the program has connected, but has written no record. It must read "
                f"{program.input} (--input) and write {program.output} (--output). If it filters "
                "its input, give --examples that it keeps"
            )
        if self._reached_count:
            return (
                f"the program has not read all {PARTITIONS} partitions of {program.input}. "
                "If it is slow, give a lower --rate"
            )
        if not results.arrivals:
            others = sorted(traffic.written_topics.keys() - {program.output})
            instead = f", but to {' and '.join(others)}" if others else ""
            return f"the program has committed no record to {program.output}{instead}"

        key, value = results.newest
        place = "its key" if program.output_field is None else f"its field {program.output_field}"
        advice = "With --id, name a field of the input that the program copies to its output"
        if field := next(fields_with({each.id for each in self._expected}, value), None):
            advice = f"To look in the field that has it, give --output-id {field}"
        elif program.is_producer:
            advice = "The program must print the key of each record, or the field that --id names"
        record = f"key {_shown(key)}, value {_shown(value)}"
        return (
            f"no record of {program.output} has an id such as {example} in {place}. The last one "
            f"has {record}. {advice}"
        )

    def _why_ended_early(self, status: int) -> str:
        text = f"the program has ended with the status {status} before the first fault"
        if not status:
            return f"{text}. It must keep running in the foreground until the run stops it"
        if self._traffic.groups and self._feed is not None and self.program.examples is None:
            value = self._expected[0].value if self._expected else "{}"
            return f"{text}. If it can't process a value such as {value}, give --examples"
        return text

    def _learn_without_faults(self, example_count: int) -> None:
        """Raise ClientError unless all records of each example arrive equally often."""
        first = self._first_checked = len(self._expected)
        count = 1 if self._feed is None else max(CALM_RECORDS_MIN, 2 * example_count)
        self._sleep(CALM_S_MIN)
        self.wait(lambda: len(self._expected) >= first + count, CONTINUE_TIMEOUT_S)
        calm = self._expected[first:]
        if not calm or not self._continues():
            raise ClientError(self._with_last_lines("the program has stopped without any fault"))

        def copies_so_far() -> dict[int, set[int]]:
            copies = copies_by_example(calm, self._arrivals())
            # A producer may write the same id several times.
            return {0: {min(1, each) for each in copies[0]}} if self._feed is None else copies

        self._wait_for_records(
            lambda: all(len(each) == 1 and any(each) for each in copies_so_far().values()),
            count=first + len(calm),
            timeout_s=STRAGGLERS_S,
        )
        copies = copies_so_far()
        if any(len(each) > 1 for each in copies.values()) or not any(map(max, copies.values())):
            raise ClientError(self._why_unsteady(calm))
        self._copies = {example: max(each) for example, each in copies.items()}
        if dropped := sorted(example + 1 for example, each in self._copies.items() if not each):
            self.note(
                f"the program filters out {len(dropped)} of {example_count} examples, such as "
                f"number {dropped[0]}, so their records are not checked"
            )
        if (most := max(self._copies.values())) > 1:
            self.note(f"the program makes up to {most} records of one, so the run expects them all")

    def _why_unsteady(self, calm: Sequence[Expected]) -> str:
        if not (missing := self._missing(calm)):
            return "without any fault, some records arrive more often than others of their kind"
        start = f"without any fault, {len(missing)} of {len(calm)} records have not arrived"
        if self._feed is None:
            return (
                f"{start}, such as {missing[0].id!r}. If the program prints other words than ids, "
                "--pattern selects the ids"
            )
        return (
            f"{start}, such as the id {missing[0].id} with the value {missing[0].value}. If the "
            "program filters them out, give --examples that it keeps whatever their ids are"
        )

    # --- during the faults ---

    def tick(self) -> list[str]:
        """Feed the program, read its ids, and restart it if it has ended. Return new problems."""
        if self._feed is not None:
            if self._feed.sent_count >= self._feed_limit:
                self._has_results_after(0)  # The program may have caught up meanwhile.
            self._feed.send(count_max=self._feed_limit)
        elif self.program.printed is not None:
            self._take_printed([self.program.printed])
        else:
            started = self.instances.started
            self._take_printed([each.errors if self._logs_ids else each.output for each in started])
        problems = list(filter(None, map(self._judge_end, self.instances.take_ended())))
        if self._restart_s is not None and time.monotonic() >= self._restart_s:
            self.restart()
        return problems

    @property
    def _feed_limit(self) -> float:
        return max(self._reached_count, self._awaited_count) + self._backlog_max

    def _take_printed(self, paths: Sequence[Path]) -> None:
        now_s = self._timeline.now_s()
        self._expected += [Expected(id_, now_s) for at in paths for id_ in self._printed.take(at)]

    def _judge_end(self, instance: Instance) -> str | None:
        status = instance.process.returncode
        text = f"the program has ended with the status {status}"
        if not self._is_checking:
            raise ClientError(with_last_lines(self._why_ended_early(status), instance))
        self._log(text)
        if self.program.is_producer and not status and not self.instances.running:
            self.is_finished = True
            return None
        if not self.instances.running:
            self._restart_s = time.monotonic() + RESTART_PAUSE_S
        if self.may_end or self.program.restarts:
            self.note("the program has ended after a fault, and the run has started it again")
            return None
        self._end_count += 1
        if self._end_count == ENDS_MAX:
            raise ClientError(with_last_lines(f"{text}, {ENDS_MAX} times", instance))
        band = self._timeline.begin(PROGRAM_LANE, "died", "ended")
        band.end_s = band.start_s + RESTART_PAUSE_S
        self._timeline.faults.append(Fault(text, band))
        problem = f"{text}; if a service manager starts it again, give --restarts"
        return with_last_lines(problem, instance)

    def restart(self) -> None:
        """Start the program in place of one that has ended, without waiting for its timeouts."""
        self._restart_s = None
        self.expire_sessions()
        self._abort_transactions()
        self.instances.start()
        self._log("started the program again")

    def _abort_transactions(self) -> None:
        for name in self._traffic.transactional_ids:
            with suppress(ClientError):  # It has no open transaction.
                connect(TransactionAdmin, self._brokers).abort_transaction(name)

    def expire_sessions(self, *, spared: Collection[str] = ()) -> None:
        """Remove the program's members from its groups, as their session timeout would later."""
        admin = connect(GroupAdmin, self._brokers)
        for group in self._traffic.groups:
            with suppress(ClientError):  # Then the session expires by itself.
                members = admin.remove_members(group, all_members=True, dry_run=True)
                if ids := [each.member_id for each in members if each.member_id not in spared]:
                    admin.remove_members(group, member_ids=ids)
                    self.note(SHORT_SESSIONS)

    def note(self, text: str) -> None:
        self._notes[text] = None

    def await_recovery(self) -> str | None:
        """Wait until the program has continued after a repair. Otherwise return the problem."""
        self._has_stalled = not self._continues()
        self.may_end = False
        if not self._has_stalled:
            return None
        problem = (
            f"the program has not continued within {CONTINUE_TIMEOUT_S:.0f} s after the repair"
        )
        if isinstance(self._results, Query) and self._results.failure is not None:
            return self._results.failure
        if self._traffic.transactional_ids:
            problem += "; `raftlog docs clients` has known causes for transactions that hang"
        return self._with_last_lines(problem)

    def _continues(self) -> bool:
        # If the program has lost its whole backlog, only further records can show that it works.
        count = self._awaited_count = len(self._expected)
        self._has_results_after(0)
        if self._feed is not None and (behind := count - self._reached_count) >= BACKLOG_MIN:
            self._log(f"the program is {behind:,} records behind; a slow one needs a lower --rate")
        return self._wait_for_records(
            lambda: self.is_finished or self._has_results_after(count),
            count=count + int(self._backlog_max),
            timeout_s=CONTINUE_TIMEOUT_S,
        )

    def _wait_for_records(
        self, condition: Callable[[], bool], *, count: int, timeout_s: float
    ) -> bool:
        """Like `wait`, but the time begins again whenever one of the first `count` records arrives.

        So a slow program gets the time that it needs, and one with a stuck partition does not.
        """
        arrived_count = -1
        deadline_s = math.inf
        while not condition():
            records = self._expected[:count]
            if (now_count := len(records) - len(self._missing(records))) > arrived_count:
                arrived_count = now_count
                deadline_s = time.monotonic() + timeout_s
            if time.monotonic() >= deadline_s:
                return False
            self._sleep(TICK_S)
        return True

    def _has_results_after(self, count: int) -> bool:
        """True if each partition has a record after the first `count` that has arrived."""
        ids = {each.id for each in self._arrivals()}
        arrived = [index for index in range(len(self._expected)) if self._expected[index].id in ids]
        self._reached_count = max(arrived, default=-1) + 1
        partitions = {self._expected[index].partition for index in arrived if index >= count}
        return len(partitions) >= (1 if self._feed is None else PARTITIONS)

    def _arrivals(self) -> list[Arrival]:
        if isinstance(self._results, Query):
            self._results.refresh()
        return list(self._results.arrivals)

    def _missing(self, records: Sequence[Expected]) -> list[Expected]:
        return missing_in(records, self._arrivals())

    def wait(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Return True as soon as the condition is met, or False after this time."""
        deadline_s = time.monotonic() + timeout_s
        while not (is_met := condition()) and time.monotonic() < deadline_s:
            self._sleep(TICK_S)
        return is_met

    def _with_last_lines(self, problem: str) -> str:
        started = self.instances.started
        return with_last_lines(problem, started[-1]) if started else problem

    # --- after the faults ---

    def conclude(self) -> ProgramVerdict:
        """Let the program finish its records, stop it, and check them."""
        program = self.program
        count = len(self._expected)
        if not self._has_stalled and (problem := self.await_recovery()) is not None:
            self.final_problems.append(problem)
        checked = self._checked_records(count)
        self._await_stragglers(checked, count=count)
        self._log("stopping the program" if program.command else "you can stop your program now")
        self._restart_s = None
        self.instances.stop(self.instances.running, self._sleep)
        if program.command:
            self._abort_transactions()  # An open one hides the committed results behind it.
        if isinstance(self._results, Query):
            self._results.refresh(is_forced=True)
            if self._results.failure is not None:
                raise ClientError(self._results.failure)
        elif self._missing(checked):
            self._sleep(CALM_S_MIN)  # It may have written them while it stopped.
        arrivals = list(self._results.arrivals)

        due = self._due_among(checked, arrivals)
        if len(due) < len(checked):
            unread = counted(len(checked) - len(due), "record")
            self.not_tested.append(f"{unread} that the program has not reached")
        find = self._findings_of_producer if program.is_producer else findings_in
        findings = self._without_dead_letters(find(due, arrivals))
        if program.arrived and program.in_order:
            self.note("the order is that in which the command of --arrived prints the ids")
        elif program.arrived:  # A query may sort its rows in any way.
            findings = [each for each in findings if each.kind != REORDERED]
            self.not_tested.append(
                "the order; give --in-order if --arrived prints the ids in the order of arrival"
            )
        timeline = self._timeline
        times_s = [each.at_s for each in arrivals if each.at_s is not None]
        started = self.instances.started
        return ProgramVerdict(
            checked=self._question(),
            expected_count=len(due),
            counts={kind: sum(each.kind == kind for each in findings) for kind in KINDS},
            failing_kinds=failing_kinds(program),
            examples=examples_of(findings, program, timeline.faults, self._traffic),
            longest_pause_s=longest_gap_s(
                times_s or self._traffic.commit_times_s,
                start_s=timeline.rounds_start_s or 0.0,
                end_s=timeline.rounds_end_s or math.inf,
            ),
            pause_between=f"two records of {program.output}" if times_s else "two commits",
            seen=self._traffic.settings(),
            notes=tuple(self._notes),
            not_tested=tuple(dict.fromkeys(self.not_tested)),
            last_lines=tuple(started[-1].last_lines()) if started else (),
        )

    def _without_dead_letters(self, findings: list[Finding]) -> list[Finding]:
        """A record is not lost if the program has put it elsewhere after the output refused it."""
        for topic in self._traffic.topics_since_refusal():
            lost = {each.record.id for each in findings if each.kind == LOST}
            if kept := lost and ids_in_topic(self._brokers, topic, lost):
                self.note(
                    f"after a refused write, the program has put {counted(len(kept), 'record')} "
                    f"into {topic}, such as the id {min(kept)}; these do not count as lost"
                )
                findings = [
                    each for each in findings if each.kind != LOST or each.record.id not in kept
                ]
        return findings

    def _checked_records(self, count: int) -> list[Expected]:
        """Return each checked record among the first `count`, as often as it should arrive."""
        records = self._expected[self._first_checked : count]
        if self.program.is_producer and self.program.pattern is None:
            words = log_words(self._expected, self._arrivals(), start_count=self._first_checked)
            if printed := [each.id for each in records if each.id in words]:
                self.not_tested.append(f"printed words that are no ids, such as {printed[0]!r}")
            records = [each for each in records if each.id not in words]
        return [each for each in records for _ in range(self._copies[each.example])]

    def _await_stragglers(self, checked: Sequence[Expected], *, count: int) -> None:
        traffic = self._traffic

        def are_all_committed() -> bool:
            missing = (each for each in self._missing(checked) if each.offset is not None)
            return all(
                traffic.first_commit_after(each.partition, each.offset or 0) for each in missing
            )

        if traffic.groups and not self._has_stalled:
            self._wait_for_records(are_all_committed, count=count, timeout_s=UNCOMMITTED_S)
        self._wait_for_records(
            lambda: not self._missing(checked), count=count, timeout_s=STRAGGLERS_S
        )

    def _findings_of_producer(
        self, checked: Sequence[Expected], arrivals: Sequence[Arrival]
    ) -> list[Finding]:
        """Check only for loss where an id stands for several records."""
        reused = set(reused_ids(self._expected)).intersection(each.id for each in checked)
        if not reused:
            return findings_in(checked, arrivals)
        text = (
            f"the program has printed {counted(len(reused), 'id')} more than once, such as "
            f"{min(reused)!r}; give each record an id of its own"
        )
        self.not_tested.append(f"repeats, order and a loss behind a repeat, because {text}")
        if self.program.exactly_once or self.program.in_order:
            self.final_problems.append(f"repeats and order can't be checked, because {text}")
        # The records of the start have arrived too, and must not stand in for lost ones.
        early = [each for each in self._expected[: self._first_checked] if each.id in reused]
        findings = findings_in([*early, *checked], arrivals)
        return [each for each in findings if each.kind == LOST or each.record.id not in reused]

    def _due_among(self, records: list[Expected], arrivals: Sequence[Arrival]) -> list[Expected]:
        """Leave out the records that a stuck program has not passed. They are not lost."""
        ids = {each.id for each in arrivals}
        ends = {n: max(each.offset for each in at) for n, at in self._traffic.commits.items() if at}
        for record in self._expected:
            if record.offset is not None and record.id in ids:
                ends[record.partition] = max(ends.get(record.partition, 0), record.offset + 1)
        return [
            each
            for each in records
            if each.offset is None or each.offset < ends.get(each.partition, 0)
        ]

    def _question(self) -> str:
        program = self.program
        source = "each printed id" if program.is_producer else f"each record of {program.input}"
        if program.output is None:
            return f"that the command of --arrived prints the id of {source}"
        field = "key" if program.output_field is None else f"field {program.output_field}"
        return f"that {source} is in {program.output}, by its {field}"

    def close(self) -> None:
        self.instances.close()
        self._opened.close()


def _shown(data: bytes | None) -> str:
    return "null" if data is None else data[:200].decode(errors="replace")
