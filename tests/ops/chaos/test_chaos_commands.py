"""The parts of `raftlog chaos` that need no cluster.

They are scenarios, options, histories, the checker, the view and the report.
"""

from __future__ import annotations

import itertools
import json
import random
import subprocess
import sys
from pathlib import Path

import pytest
from raftlog_cli.main import run
from raftlog_cli.terminal.chaos_view import sparkline

from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.ops.chaos import report, scenario, scenario_files
from raftlog.ops.chaos.checking import histories
from raftlog.ops.chaos.cluster import ChaosCluster, recovery_points
from raftlog.ops.chaos.history import HistoryReader, RackReads, Recorder
from raftlog.ops.chaos.librdkafka_clients import FollowerReads
from raftlog.ops.chaos.options import Options, make_options
from raftlog.ops.chaos.outcome import Outcome
from raftlog.ops.chaos.timeline import Band, Resumption, Timeline
from raftlog.ops.chaos.watch import PartitionView, TopicView, TopicWatch
from raftlog.ops.local.files.node_files import read_properties

STEP = '[[steps]]\ndo = "kill"\nnodes = "leader"\n'
HEAD = 'title = "t"\nabout = "a"\nwrites_resume_within_s = 5\n'


def options(
    name: str | None = None,
    at_random: bool = False,
    *,
    bootstrap: str | None = None,
    seed: int = 1,
    nodes: int = 3,
) -> Options:
    return make_options(
        name,
        at_random=at_random,
        bootstrap=bootstrap,
        in_namespaces=False,
        seed=seed,
        nodes=nodes,
        seconds=60,
    )


@pytest.mark.parametrize(
    ("name", "python", "says"),
    [
        ("upgrade", None, "scenario upgrade needs --upgrade-from"),
        ("kill-leader", sys.executable, "scenario kill-leader does not upgrade nodes"),
        (None, sys.executable, "--upgrade-from needs a --scenario"),
        ("upgrade", "/nowhere/python", "--upgrade-from /nowhere/python is not a program"),
    ],
)
def test_an_upgrade_needs_another_release_and_its_scenario(
    name: str | None, python: str | None, says: str
) -> None:
    with pytest.raises(InvalidArgument, match=says):
        make_options(
            name,
            at_random=name is None,
            bootstrap=None,
            in_namespaces=False,
            seed=1,
            nodes=3,
            seconds=60,
            upgrade_from=None if python is None else Path(python),
        )


@pytest.mark.parametrize(
    ("step", "says"),
    [
        ('{ do = "cut", nodes = "leader", links = "clients" }', "needs --network namespaces"),
        ('{ do = "upgrade" }', "needs --upgrade-from"),
    ],
)
def test_options_are_checked_for_the_steps_of_parts(step: str, says: str, tmp_path: Path) -> None:
    path = tmp_path / "long.toml"
    part = f'[[parts]]\nname = "p"\ntitle = "p"\nsteps = [{step}]\n'
    path.write_text(HEAD + part, encoding="utf-8")
    with pytest.raises(InvalidArgument, match=says):
        options(str(path))


class TestScenarios:
    def test_built_in_scenarios_are_valid(self) -> None:
        found = scenario_files.load_all()
        assert len(found) >= 15
        for name, one in found.items():
            assert one.name == name
            assert one.writes_resume_within_s > 0
            assert len(one.about) > 20

    def test_every_action_is_used_by_a_scenario(self) -> None:
        used = {
            step.do
            for one in scenario_files.load_all().values()
            for part in one.rounds
            for step in part.steps
        }
        assert used == set(scenario.ACTIONS)

    def test_load_a_scenario_from_a_file(self, tmp_path: Path) -> None:
        path = tmp_path / "mine.toml"
        path.write_text(HEAD + STEP, encoding="utf-8")
        assert scenario_files.load(str(path)).name == "mine"
        with pytest.raises(ClientError, match="no such file"):
            scenario_files.load(str(tmp_path / "other.toml"))
        with pytest.raises(InvalidArgument, match="the scenarios are all-disks-full, copies"):
            scenario_files.load("mine")

    def test_the_same_seed_gives_the_same_rounds(self) -> None:
        def rounds(seed: int) -> list[scenario.Scenario]:
            scenarios = list(scenario_files.load_all().values())
            return list(
                itertools.islice(
                    scenario.random_rounds(scenarios, random.Random(seed), nodes=3), 20
                )
            )

        assert rounds(7) == rounds(7)
        assert rounds(7) != rounds(8)


class TestOptions:
    def test_run_needs_a_scenario_or_random(self) -> None:
        with pytest.raises(InvalidArgument, match="either --scenario"):
            options()
        with pytest.raises(InvalidArgument, match="either --scenario"):
            options("kill-leader", True)

    def test_an_existing_cluster_gets_no_faults(self) -> None:
        with pytest.raises(InvalidArgument, match="gets no faults"):
            options("kill-leader", bootstrap="127.0.0.1:9092")
        assert list(options(bootstrap="127.0.0.1:9092").rounds) == []

    def test_group_offsets_are_read_during_faults_only_if_no_node_is_isolated(self) -> None:
        assert not options("kill-leader").isolates
        assert options("pause-leader").isolates
        assert options(at_random=True).isolates


class TestHistory:
    def test_a_recorded_history_can_be_read_and_checked(self, tmp_path: Path) -> None:
        path = tmp_path / "history.jsonl"
        reader = HistoryReader(path)
        reader.read_new()  # There is no file yet.
        one, two = (Recorder(str(path), process=f"p{number}", number=number) for number in (1, 2))
        first = one.invoke(
            "send", partition="t-0", value=1, acks="all", ordered=True, idempotent=True
        )
        second = two.invoke(
            "send", partition="t-0", value=2, acks="all", ordered=True, idempotent=True
        )
        reader.read_new()
        one.end(first, "ok", offset=0)
        two.end(second, "info", error="_MSG_TIMED_OUT")
        one.whole("poll", began_ns=5, records=[["t-0", 0, 1]])
        reader.read_new()
        assert (sum(reader.per_second.values()), reader.unsure) == (1, 1)
        assert sum(reader.per_second.values()) == 1
        assert reader.resumed_ns("t-0", after_ns=0) is not None
        assert reader.resumed_ns("t-0", after_ns=2**62) is None
        assert reader.resumed_ns("t-1", after_ns=0) is None
        with path.open(encoding="utf-8") as file:
            operations = histories.parse(file)
        assert [operation.outcome for operation in operations] == ["ok", "info", "ok"]
        assert histories.check(operations).is_clean

    def test_an_incomplete_line_is_read_later(self, tmp_path: Path) -> None:
        path = tmp_path / "history.jsonl"
        line = (
            json.dumps(
                {
                    "id": 1,
                    "type": "invoke",
                    "f": "send",
                    "process": "p",
                    "time_ns": 1,
                    "partition": "t-0",
                    "value": 1,
                }
            )
            + "\n"
        )
        end = json.dumps({"id": 1, "type": "ok", "time_ns": 2, "offset": 0}) + "\n"
        reader = HistoryReader(path)
        path.write_text(line + end[:10], encoding="utf-8")
        reader.read_new()
        assert sum(reader.per_second.values()) == 0
        path.write_text(line + end, encoding="utf-8")
        reader.read_new()
        assert sum(reader.per_second.values()) == 1


class TestFollowerReads:
    RACKS = ("rack-1", "rack-2")

    def statistics(self, *, broker: int, leader: int, received: int) -> str:
        """The parts of librdkafka's statistics that are used."""
        partitions = {
            "0": {"broker": broker, "leader": leader, "rxmsgs": received},
            "-1": {"broker": -1, "leader": -1, "rxmsgs": 0},
        }
        return json.dumps({"topics": {"t": {"partitions": partitions}}})

    def test_records_from_followers_are_counted_once(self) -> None:
        reads = FollowerReads("t", "rack-1")
        # 9 from the leader, 3 from an unknown node, 11 from the follower.
        for broker, received in ((2, 5), (2, 9), (1, 12), (1, 20), (1, 23)):
            reads.update(self.statistics(broker=broker, leader=2, received=received))
        assert reads.take() == {"rack": "rack-1", "from_followers": {"t-0": (1, 11)}}
        reads.update(self.statistics(broker=1, leader=1, received=30))  # Node 1 is the leader now.
        assert reads.take() == {"rack": "rack-1", "from_followers": {}}

    def test_statistics_before_the_first_read(self) -> None:
        FollowerReads("t", "rack-1").update(json.dumps({"topics": {}}))

    def test_reads_by_rack_and_the_longest_time_without_reads(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        reads = RackReads()
        assert not reads.have_all_read(self.RACKS, ["t-0"], since_ns=1)
        for time_ns, rack, followers in (
            (10, "rack-1", {"t-0": [1, 4]}),
            (20, "rack-2", {}),
            (30, "rack-1", {"t-1": [3, 2]}),
        ):
            reads.take(
                {
                    "rack": rack,
                    "time_ns": time_ns,
                    "records": [["t-0", time_ns, 1]],
                    "from_followers": followers,
                }
            )
        assert reads.from_followers == 6
        assert reads.followers(since_ns=0) == {1: 1, 3: 1}
        assert reads.followers(since_ns=11) == {3: 1}
        assert reads.have_all_read(self.RACKS, ["t-0"], since_ns=20)
        assert not reads.have_all_read(self.RACKS, ["t-0"], since_ns=21)
        monkeypatch.setattr("time.monotonic_ns", lambda: 35)
        # Of rack 1, which read at 10 and 30.
        assert reads.longest_silence_s(self.RACKS, ["t-0"], since_ns=1) == 20e-9
        assert reads.longest_silence_s(self.RACKS, ["t-0"], since_ns=15) == 15e-9

    def test_only_scenarios_with_read_limits_use_racks(self) -> None:
        assert options("follower-reads").in_racks
        assert not options("kill-leader").in_racks
        rounds = scenario.random_rounds(
            list(scenario_files.load_all().values()), random.Random(1), nodes=3
        )
        assert not any(one.in_racks for one in itertools.islice(rounds, 100))


class TestCheckCommand:
    def write(self, path: Path, *events: dict[str, object]) -> str:
        path.write_text("".join(json.dumps(event) + "\n" for event in events), encoding="utf-8")
        return str(path)

    def sent(self, acks: str = "all") -> list[dict[str, object]]:
        return [
            {
                "id": 1,
                "type": "invoke",
                "f": "send",
                "process": "p1",
                "time_ns": 1,
                "partition": "t-0",
                "value": 41,
                "acks": acks,
            },
            {"id": 1, "type": "ok", "time_ns": 2, "offset": 0},
        ]

    def read(self, *values: int) -> list[dict[str, object]]:
        return [
            {
                "id": 2,
                "type": "invoke",
                "f": "final_read",
                "process": "r",
                "time_ns": 3,
                "partition": "t-0",
            },
            {
                "id": 2,
                "type": "ok",
                "time_ns": 4,
                "records": [["t-0", offset, value] for offset, value in enumerate(values)],
            },
        ]

    def test_a_clean_history_has_exit_status_0(
        self, tmp_path: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        assert (
            run(["chaos", "check", self.write(tmp_path / "h", *self.sent(), *self.read(41))]) == 0
        )
        assert "no anomalies" in capsys.readouterr().out

    def test_an_anomaly_is_printed_with_exit_status_1(
        self, tmp_path: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        path = self.write(tmp_path / "h", *self.sent(), *self.read())
        assert run(["chaos", "check", path]) == 1
        printed = capsys.readouterr().out
        assert printed.splitlines()[:2] == [
            "anomalies: 1 x lost_write",
            "lost: 1 of 1 with acks=all, 0 of 0 with acks=1",
        ]
        assert "#1 p1 send ok" in printed
        assert run(["chaos", "check", path, "--json"]) == 1
        found = json.loads(capsys.readouterr().out)
        assert not found["clean"]
        assert [anomaly["kind"] for anomaly in found["anomalies"]] == ["lost_write"]

    @pytest.mark.parametrize(("values", "lost"), [((41,), 0), ((), 1)])
    def test_a_loss_with_acks_1_is_counted_and_explained_but_is_no_anomaly(
        self, values: tuple[int, ...], lost: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        path = self.write(tmp_path / "h", *self.sent(acks="1"), *self.read(*values))
        assert run(["chaos", "check", path]) == 0
        printed = capsys.readouterr().out
        assert f"lost: 0 of 0 with acks=all, {lost} of 1 with acks=1" in printed
        assert ("before its followers have it" in printed) == bool(lost)
        assert run(["chaos", "check", path, "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["acks_1"] == {"lost": lost, "acknowledged": 1}

    def test_an_invalid_history_gives_one_error_line(
        self, tmp_path: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        (tmp_path / "h").write_text("nonsense\n", encoding="utf-8")
        assert run(["chaos", "check", str(tmp_path / "h")]) == 1
        assert "line 1 is not a valid event" in capsys.readouterr().err
        assert run(["chaos", "check", str(tmp_path / "none")]) == 1

    def test_list_prints_every_scenario(self, capsys: pytest.CaptureFixture[str]) -> None:
        assert run(["chaos", "list", "--json"]) == 0
        assert {item["name"] for item in json.loads(capsys.readouterr().out)} == set(
            scenario_files.load_all()
        )


class TestCluster:
    def test_nodes_can_learn_only_the_addresses_of_proxies(self, tmp_path: Path) -> None:
        cluster = ChaosCluster(3, directory=tmp_path, settings={"num.partitions": "7"}, seed=1)
        try:
            files = {
                number: read_properties(tmp_path / f"node-{number}" / "server.properties")
                for number in (1, 2, 3)
            }
        finally:
            cluster.close()
        for number, pairs in files.items():
            assert pairs["num.partitions"] == "7"
            assert pairs["controller.quorum.voters"] == files[1]["controller.quorum.voters"]
            listeners, advertised = (
                dict(item.split("://") for item in pairs[name].split(","))
                for name in ("listeners", "advertised.listeners")
            )
            assert advertised["PLAINTEXT"] == listeners["PLAINTEXT"]
            assert advertised["INTERNAL"] != listeners["INTERNAL"]
            assert advertised["CONTROLLER"] != listeners["CONTROLLER"]
            assert f"{number}@{advertised['CONTROLLER']}" in pairs["controller.quorum.voters"]

    def test_only_data_that_was_not_fsynced_is_damaged(self, tmp_path: Path) -> None:
        cluster = ChaosCluster(3, directory=tmp_path, settings={}, seed=1)
        try:
            data = cluster.data(1)
            contents = bytes(range(250)) * 40
            for name in ("synced-0", "loose-0", "__cluster_metadata-0"):
                (data / name).mkdir()
                (data / name / f"{0:020}.log").write_bytes(contents)
            (data / "recovery-point-offset-checkpoint").write_text(
                "0\n1\nsynced 0 5\n", encoding="utf-8"
            )
            assert recovery_points(data) == {"synced-0": 5}
            lines = cluster.damage(1)
        finally:
            cluster.close()
        after = {
            name: (data / name / f"{0:020}.log").read_bytes()
            for name in ("synced-0", "loose-0", "__cluster_metadata-0")
        }
        assert after["synced-0"] == contents
        assert after["loose-0"] != contents
        assert after["__cluster_metadata-0"].startswith(contents)
        assert len(lines) == 2


class TestPicture:
    def timeline(self) -> Timeline:
        timeline = Timeline(began_s=0.0, rounds_end_s=6.0)
        timeline.bands.append(Band("node 1", "down", "killed <1>", 2.0, 5.0))
        timeline.acknowledged = {0: 10, 1: 0, 2: 20}
        timeline.sample(
            TopicView(
                1.0,
                1,
                1,
                frozenset({1, 2}),
                (PartitionView(1, 0, (1, 2), 2), PartitionView(2, 0, (2,), 2)),
            )
        )
        timeline.sample(
            TopicView(
                2.0,
                1,
                1,
                frozenset({1, 2}),
                (PartitionView(1, 0, (1, 2), 2), PartitionView(2, 0, (2,), 2)),
            )
        )
        timeline.event("killed <1>")
        timeline.resumptions.append(Resumption("kill-leader", 3.0, 6.0, None))
        return timeline

    def test_an_unchanged_view_is_not_stored_again(self) -> None:
        assert len(self.timeline().samples) == 1

    def test_the_bar_chart_of_the_live_view(self) -> None:
        assert sparkline([0, 1, 10]) == " ▁█"
        assert sparkline([]) == ""

    def test_the_report_is_one_self_contained_file(self, tmp_path: Path) -> None:
        send = histories.Operation(1, "send", "p<1>", 1, "ok", 2, {"partition": "t-0", "value": 4})
        verdict = histories.Verdict(
            (histories.Anomaly("lost_write", "4 is gone", (send,)),), 1, 1, 0
        )
        outcome = Outcome(
            verdict, self.timeline(), ["too slow"], ("librdkafka",), tmp_path / "h", 0
        )
        page = report.page(outcome, title="A <title>", seed=3)
        assert not outcome.passed
        assert "<svg" in page
        assert "lost_write" in page
        assert "too slow" in page
        assert "Writes did not resume" in page
        assert "killed &lt;1&gt;" in page
        assert "<1>" not in page
        assert "http" not in page


class TestWatch:
    def test_the_newest_view_has_the_highest_epochs(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("time.monotonic", lambda: 10.0)
        watch = TopicWatch({1: ("h", 1), 2: ("h", 2)}, "t")
        stale = TopicView(9.9, 1, 1, frozenset({1, 2}), (PartitionView(1, 3, (1, 2), 2),))
        fresh = TopicView(9.5, 2, 2, frozenset({1, 2}), (PartitionView(2, 4, (1, 2), 2),))
        watch._views = {1: stale, 2: fresh}
        assert watch.newest() is fresh
        assert watch.agree_since(9.0)
        assert not watch.agree_since(9.7)


# SIGALRM stands for SIGTERM here, because a timer can send it at any moment of the sleep.
SLEEPER = """
import signal
from raftlog.ops.chaos.client_base import Stop
for round in range(100):
    stop = Stop()
    signal.signal(signal.SIGALRM, signal.getsignal(signal.SIGTERM))
    signal.setitimer(signal.ITIMER_REAL, 0.0001 * (round + 1))
    while not stop:
        stop.sleep(0)
"""


def test_a_client_stops_whenever_the_signal_comes() -> None:
    subprocess.run([sys.executable, "-c", SLEEPER], check=True, timeout=60)
