"""A user's mistake with a program gets a message that can be read, and whose advice works."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest
from raftlog_cli.main import run
from raftlog_cli.terminal.chaos_view import screen

from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.ops.chaos.options import make_options
from raftlog.ops.chaos.program.arrivals import PrintedIds, Query
from raftlog.ops.chaos.program.feed import Examples
from raftlog.ops.chaos.program.instances import Instance, Instances, with_last_lines
from raftlog.ops.chaos.program.ledger import Arrival, Expected
from raftlog.ops.chaos.program.plan import Program
from raftlog.ops.chaos.program.tap import Tap
from raftlog.ops.chaos.program.traffic import Traffic
from raftlog.ops.chaos.program.trial import Trial
from raftlog.ops.chaos.run import ChaosRun
from raftlog.ops.chaos.scenario_files import load
from raftlog.ops.chaos.timeline import Timeline
from tests.ops.chaos.program_runs import PIPE
from tests.waiting import eventually

TOPICS = {"input": "orders", "output": "invoices"}
needs_signals = pytest.mark.skipif(sys.platform == "win32", reason="it needs signals and modes")


@pytest.mark.parametrize(
    "words",
    [
        ["kill-leader", "--minutes", "0"],
        [*PIPE, "python", "-m", "billing"],
        [*PIPE, "python", "billing.py", "--seed", "1"],
        [*PIPE, "python", "billing.py", "--", "-x"],
    ],
)
def test_a_command_needs_two_dashes(capsys, words):
    assert run(["chaos", "run", *words]) == 2
    assert "after two dashes" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("fields", "says"),
    [
        pytest.param({"command": ["billing.py"]}, "its interpreter", marks=needs_signals),
        pytest.param({"command": ["billing.sh"]}, r"write \./billing\.sh", marks=needs_signals),
        ({"command": ["MODE=test", "python"]}, "put `env` before"),
        ({"command": ["pythn"]}, "no such program"),
        ({"input": "my orders"}, "'my orders' contains"),
    ],
)
def test_a_mistake_is_explained_before_the_nodes_start(monkeypatch, tmp_path, fields, says):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "billing.py").touch()
    (tmp_path / "billing.sh").touch(mode=0o755)
    with pytest.raises(InvalidArgument, match=says):
        make_options(program=TOPICS | fields)


def test_the_last_lines_stay_lines_and_an_empty_directory_is_not_named(
    monkeypatch, capsys, tmp_path
):
    errors = tmp_path / "errors"
    errors.write_text("Traceback:\n  a = b;\nKeyError\n", encoding="utf-8")

    def fail(_):
        raise ClientError(with_last_lines("it has ended", Instance(None, errors, errors)))

    monkeypatch.setattr(ChaosRun, "run", fail)
    assert run(["chaos", "run", *PIPE, "--", sys.executable, "--seed", "x"]) == 1
    assert capsys.readouterr().err.splitlines() == [
        "the last lines of the program:",
        "    Traceback:",
        "      a = b;",
        "    KeyError",
        "raftlog: it has ended",
    ]


def test_a_narrow_terminal_shows_all_addresses():
    timeline = Timeline()
    timeline.event("start your program now, with " + "127.0.0.1:29500," * 5)
    (row,) = screen(timeline, columns=80, lines=24)
    assert not row.no_wrap


def trial_of(directory, *, newest=None, **fields):
    """Return a trial whose program has connected, and has written this record."""
    timeline = Timeline()
    traffic = Traffic(fields.get("input"), timeline.now_s)
    traffic.has_connected = True
    if newest is not None:
        traffic.written_topics = {"invoices": 0.0}
    trial = Trial(
        Program(**fields),
        Tap(traffic, timeline.now_s),
        timeline,
        None,
        servers="",
        directory=directory,
        log=print,
        sleep=lambda _: trial.tick(),
    )
    trial._results = SimpleNamespace(arrivals=[Arrival("a")] if newest else [], newest=newest)
    return trial


@pytest.mark.parametrize(
    ("newest", "says"),
    [
        (None, "It must read orders (--input) and write invoices (--output)"),
        ((None, b'{"order": "A-1"}'), "With --id, name a field of the input"),
        ((None, b'{"order": "7"}'), "give --output-id order"),
    ],
)
def test_the_advice_fits_the_output(tmp_path, newest, says):
    trial = trial_of(tmp_path, newest=newest, **TOPICS)
    trial._expected.append(Expected("7", 0.0))
    assert says in trial._why_nothing_arrives(60)


@pytest.mark.parametrize("streams", [["out"], ["err"], ["out", "err"]])
def test_a_pattern_finds_each_id_once_on_either_stream(tmp_path, streams):
    trial = trial_of(tmp_path, newest=(b"a", b""), command=("x",), output="o", pattern=r"sent (.)")
    for name in ("out", "err"):
        (tmp_path / name).write_text("INFO sent a\n" * (name in streams), encoding="utf-8")
    trial.instances.started.append(Instance(None, tmp_path / "out", tmp_path / "err"))
    trial._await_first_results()
    trial.tick()
    assert [each.id for each in trial._expected] == ["a"]


def test_a_match_without_the_group_is_no_id(tmp_path):
    (tmp_path / "out").write_text("ready\nsent 1\n", encoding="utf-8")
    assert PrintedIds(r"ready|sent (\S+)").take(tmp_path / "out") == ["1"]


def test_ctrl_c_does_not_wait_for_a_slow_query():
    def interrupted(_):
        query.refresh()  # The run may ask for the arrivals while it waits.
        raise KeyboardInterrupt

    query = Query([sys.executable, "-c", "import time; time.sleep(600)"], interrupted)
    with pytest.raises(KeyboardInterrupt):
        query.refresh()


@needs_signals
def test_an_interrupted_run_lets_the_program_clean_up(tmp_path):
    script = "trap 'echo stopped; exit' TERM; echo ready; while :; do sleep 0.05; done"
    instances = Instances(["sh", "-c", script], servers="", directory=tmp_path)
    instances.start()
    output = instances.started[0].output
    eventually(output.read_bytes, "the start of the program")
    instances.close()
    assert output.read_bytes().split() == [b"ready", b"stopped"]


@pytest.mark.parametrize("content", [b"n,name\n1,caf\xe9\n", b"a,b\n1,2\n3\n"])
def test_bad_examples_get_advice_without_options(tmp_path, content):
    (path := tmp_path / "orders.csv").write_bytes(content)
    with pytest.raises(InvalidArgument, match=r"orders\.csv: line \d: [^;]+; save the [^;]+$"):
        Examples(path, None)


def test_a_part_of_the_built_in_scenario_runs_alone():
    scenario = load("zombie")
    assert [each.name for each in scenario.rounds] == ["zombie"]
