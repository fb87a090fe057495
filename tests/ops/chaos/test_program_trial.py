"""The verdict is true for programs of many kinds. These have no cluster, and a simulated clock."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest

from raftlog.base.codes import ApiKey
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.ops.chaos.options import make_options
from raftlog.ops.chaos.program import arrivals as arrivals_module
from raftlog.ops.chaos.program import trial as trial_module
from raftlog.ops.chaos.program.actions import Inapplicable, ProgramFaults
from raftlog.ops.chaos.program.feed import first_number_after, partition_of
from raftlog.ops.chaos.program.ledger import LOST, Arrival, Expected, findings_in
from raftlog.ops.chaos.program.plan import Program
from raftlog.ops.chaos.program.tap import Tap
from raftlog.ops.chaos.program.traffic import Commit, Traffic
from raftlog.ops.chaos.program.trial import Trial
from raftlog.ops.chaos.program.verdict import examples_of
from raftlog.ops.chaos.roles import PARTITIONS
from raftlog.ops.chaos.timeline import PROGRAM_LANE, Band, Fault, Timeline

PIPE = {"input": "orders", "output": "invoices"}


class Bench:
    """A trial after its start. `at` plans what the program does later."""

    def __init__(self, monkeypatch, directory, **fields):
        self.now_s = 0.0
        self.planned = []
        monkeypatch.setattr(trial_module, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        program = Program(**fields)
        self.traffic = Traffic(program.input, lambda: self.now_s, program.output)
        self.tap = Tap(self.traffic, lambda: self.now_s)
        common = {"log": lambda _: None, "sleep": self.sleep}
        self.trial = Trial(
            program, self.tap, Timeline(), None, servers="", directory=directory, **common
        )
        timeline = Timeline()
        monkeypatch.setattr(Timeline, "now_s", lambda _: self.now_s)
        self.faults = ProgramFaults(self.trial, timeline, None, **common)
        self.expected = self.trial._expected
        self.arrivals = []
        self.trial._results = SimpleNamespace(arrivals=self.arrivals)
        self.trial._feed = None if program.is_producer else object()
        self.trial._copies = {0: 1}
        self.trial._backlog_max = 300

    def at(self, at_s, action):
        self.planned.append((at_s, action))

    def sleep(self, _):
        self.now_s += 1
        due = [action for at_s, action in self.planned if at_s <= self.now_s]
        self.planned = [each for each in self.planned if each[0] > self.now_s]
        for action in due:
            action()

    def feed(self, number, *, written_s=0, arrives_s=0):
        offset, partition = divmod(number, PARTITIONS)
        record = Expected(str(number), written_s, partition, offset)
        if written_s:
            self.at(written_s, lambda: self.expected.append(record))
        else:
            self.expected.append(record)
        self.at(arrives_s, lambda: self.arrivals.append(Arrival(record.id, self.now_s)))


@pytest.fixture
def bench_of(monkeypatch, tmp_path):
    return lambda **fields: Bench(monkeypatch, tmp_path, **fields)


@pytest.mark.parametrize("is_stuck", [False, True])
def test_a_slow_program_continues_unless_a_partition_is_stuck(bench_of, is_stuck):
    bench = bench_of(**PIPE)
    for number in range(400):
        never = is_stuck and not number % PARTITIONS
        bench.feed(number, written_s=number >= 200, arrives_s=math.inf if never else number)
    assert (bench.trial.await_recovery() is not None) == is_stuck


@pytest.mark.parametrize(("arrives_s", "lost"), [(30, 0), (math.inf, 1)])
def test_a_share_group_may_deliver_a_record_after_its_lock(bench_of, arrives_s, lost):
    bench = bench_of(**PIPE)
    bench.traffic.groups = {"jobs"}
    bench.feed(0, arrives_s=arrives_s)
    for number in range(1, 20):
        bench.feed(number, written_s=number >= 10, arrives_s=1)
    assert bench.trial.conclude().counts[LOST] == lost


def test_a_program_that_stops_working_at_the_end_fails(bench_of):
    bench = bench_of(**PIPE)
    bench.feed(0, arrives_s=math.inf)
    bench.trial.conclude()
    assert "has not continued" in bench.trial.final_problems[0]


def test_an_open_transaction_hides_no_result(bench_of, monkeypatch):
    bench = bench_of(**PIPE, command=("billing",))
    bench.traffic.transactional_ids = {"of-a-dead-instance"}
    admin = SimpleNamespace(abort_transaction=lambda _: bench.arrivals.append(Arrival("0")))
    monkeypatch.setattr(trial_module, "connect", lambda *_: admin)
    bench.feed(0, arrives_s=math.inf)
    for number in range(1, 20):
        bench.feed(number, written_s=number >= 10, arrives_s=1)
    assert bench.trial.conclude().counts[LOST] == 0


@pytest.mark.parametrize(
    ("start", "printed", "arrived", "counts", "problem_count"),
    [
        ("Starting 1", "2 Starting 3 done", "1 2 3", [0, 0, 0], 0),
        ("v1.2 1", "2 v1.2 3", "1 2", [1, 0, 0], 0),
        ("ann", "bob eve", "ann bob", [1, 0, 0], 0),
        ("1", "2 3", "1 2 2 3", [0, 1, 0], 0),
        # It counts from 1 at each start.
        ("1 2", "3 1 2 3", "1 2 3 1 2 3", [0, 0, 0], 1),
        ("1 2", "3 1 2 3", "1 2 3 2 3", [1, 0, 0], 1),
    ],
)
def test_the_lines_of_a_producer(bench_of, start, printed, arrived, counts, problem_count):
    bench = bench_of(output="invoices", exactly_once=True)
    bench.expected += [Expected(each, 0) for each in f"{start} {printed}".split()]
    bench.arrivals += map(Arrival, arrived.split())
    bench.trial._first_checked = len(start.split())
    bench.trial.is_finished = True
    assert list(bench.trial.conclude().counts.values()) == counts
    assert len(bench.trial.final_problems) == problem_count


def test_a_fault_waits_for_a_program_that_commits_every_30_s(bench_of):
    bench = bench_of(**PIPE)
    bench.traffic.groups = {"streams"}
    bench.at(30, lambda: bench.traffic.commit_times_s.append(30))
    bench.at(60, lambda: setattr(bench.tap, "held_count", 1))
    bench.faults.do_hold_commits()
    assert (bench.now_s, bench.faults.proofs.take_problems()) == (60, [])


@pytest.mark.parametrize("interval_s", [1, 5, 15, 30, 55])
@pytest.mark.parametrize("is_blocked", [False, True])
def test_a_crash_follows_the_next_periodic_commit(bench_of, interval_s, is_blocked):
    bench = bench_of(**PIPE)
    bench.traffic.groups = {"billing"}
    times_s = bench.traffic.commit_times_s
    times_s += [-2 * interval_s, -interval_s, 0]
    for at_s in () if is_blocked else range(interval_s, 200, interval_s):
        bench.at(at_s, lambda: times_s.append(bench.now_s))
    bench.faults._await_periodic_commit(1)
    assert interval_s <= bench.now_s <= interval_s + 2
    assert (times_s[-1] > 1) != is_blocked


def test_dead_letters_are_not_lost(bench_of, monkeypatch):
    bench = bench_of(**PIPE)
    bench.traffic.refusal_times_s = [5]
    bench.traffic.written_topics = {"invoices": 0, "changelog": 0, "failed": 6}
    letters = [SimpleNamespace(key=b"0", value=None), SimpleNamespace(key=None, value=b'{"id":1}')]
    admin = SimpleNamespace(consume={"failed": letters}.__getitem__)
    monkeypatch.setattr(arrivals_module, "connect", lambda *_: admin)
    for number in range(30):
        bench.feed(number, written_s=number >= 20, arrives_s=1 if number > 2 else math.inf)
    verdict = bench.trial.conclude()
    assert [each.id for each in verdict.examples] == ["2"]
    assert "2 records into failed" in verdict.notes[0]


@pytest.mark.parametrize("in_order", [False, True])
def test_the_order_of_a_query_counts_only_on_request(bench_of, in_order):
    bench = bench_of(input="orders", arrived=("query",), in_order=in_order)
    for number in range(30):
        bench.feed(number, written_s=number >= 20, arrives_s=1 if number else 2)
    verdict = bench.trial.conclude()
    assert bool(verdict.counts["reordered"]) == in_order
    assert any("the order" in each for each in verdict.not_tested) != in_order


def test_no_second_instance_starts_beside_a_program_that_cannot_hand_over(bench_of):
    bench = bench_of(**PIPE, command=("billing",))
    bench.trial.instances.running = [None]
    bench.traffic.note_request(ApiKey.OFFSET_COMMIT, SimpleNamespace(group_id="g"))
    with pytest.raises(Inapplicable, match="does not join its group"):
        bench.faults.do_start_program()
    bench.traffic.note_request(ApiKey.INIT_PRODUCER_ID, SimpleNamespace(transactional_id="t"))
    assert bench.traffic.takeover_count == 1


def test_only_writes_to_the_output_count():
    traffic = Traffic("orders", float, "invoices")
    for name, acks in ("metrics", 0), ("invoices", -1):
        topics = [SimpleNamespace(name=name, partition_data=[])]
        traffic.note_request(ApiKey.PRODUCE, SimpleNamespace(acks=acks, topic_data=topics))
    assert traffic.acks == {"all"}


@pytest.mark.parametrize(
    ("written_s", "passed_s", "facts", "fault", "has_cause"),
    [
        (19.9, 22, {"commits": {0: [Commit(19.95, 2)]}}, "second", True),
        # The program drops a record long before the next fault.
        (14, 14.1, {"commits": {0: [Commit(15, 2)]}}, None, False),
        # It skips what was written while it started.
        (2.5, 4, {"commits": {0: [Commit(5, 2)]}}, "first", False),
        # It has a topic for dead letters.
        (
            19,
            22,
            {
                "commits": {0: [Commit(19.9, 2)]},
                "refusal_times_s": [19.5],
                "written_topics": {"invoices": 0, "dead-letters": 19.6},
            },
            "second",
            False,
        ),
    ],
)
def test_a_loss_belongs_to_a_fault_that_it_has_met(written_s, passed_s, facts, fault, has_cause):
    traffic = Traffic("orders", float)
    vars(traffic).update(facts)
    faults = [
        Fault("first", Band(PROGRAM_LANE, "down", "", 1.0, 2.0)),
        Fault("second", Band(PROGRAM_LANE, "down", "", 20.0, 21.0)),
    ]
    expected = [Expected(str(offset), written_s, 0, offset) for offset in range(2)]
    findings = findings_in(expected, [Arrival("1", passed_s)])
    (bad,) = examples_of(findings, Program(**PIPE), faults, traffic)
    assert (bad.fault, bad.cause is not None) == (fault, has_cause)


@pytest.mark.parametrize("example_count", [1, 2, 6, 12, 100])
def test_each_example_soon_reaches_each_partition(example_count):
    for example in range(example_count):
        indexes = range(example, PARTITIONS * example_count, example_count)
        found = {partition_of(each, example_count=example_count) for each in indexes}
        assert len(found) == PARTITIONS


@pytest.mark.parametrize("row_count", [0, 2000])
def test_the_counter_of_a_table_does_not_pass_for_the_ids(row_count):
    rows = ["id", None, *map(str, range(1, row_count + 1))]
    assert first_number_after(rows) > row_count + 5000


def test_a_scenario_in_which_the_cluster_loses_records_tests_no_program():
    with pytest.raises(InvalidArgument, match="the cluster loses records"):
        make_options("unclean-election", program=PIPE)
