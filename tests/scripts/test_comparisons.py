"""How the samples of a comparison get into the page of benchmarks."""

import json
import platform
import shutil
import signal
from pathlib import Path

import pytest
from benchmarks import beside_kafka, release_page
from benchmarks.comparing import Comparison, Kinds, in_turns
from benchmarks.measures import Measure
from benchmarks.results import Result, Row, load, save, this_machine
from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import LocalCluster
from manual import pages

from raftlog.clients.connection.errors import ClientError

KINDS = (LocalCluster, KafkaCluster)


def made_up(runs: int, kinds: Kinds) -> Comparison:
    values = iter([[1000, 2], [4000, 4], [3000, 2], [4000, 4], [2000, 9], [1, 4]])
    return in_turns(
        runs,
        kinds,
        lambda _: next(values),
        Measure("writes", "/s"),
        Measure("  their latency", "µs"),
    )


def failing(runs: int, kinds: Kinds) -> Comparison:
    raise ClientError("no leader")


@pytest.fixture
def docs(tmp_path: Path) -> Path:
    """A copy of the files that `write_page` changes."""
    directory = tmp_path / "raftlog" / "docs"
    for name in (pages.BENCHMARKS, pages.README):
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(pages.DOCS / name, directory / name)
    return directory


def test_the_medians_are_saved_although_another_workload_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(beside_kafka, "WORKLOADS", {"logins": failing, "tls": made_up})
    saved = tmp_path / "saved.json"
    assert beside_kafka.compare(["logins", "tls"], KINDS, runs=3, path=saved) == ["logins"]
    rows = [Row("writes", "2,000 /s", "4,000 /s"), Row("  their latency", "2.00 µs", "4.00 µs")]
    assert load(saved)["tls"].rows(KafkaCluster.name) == rows
    assert f"Python {platform.python_version()}" in this_machine()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
def test_a_signal_ends_a_comparison_with_one_line(
    number: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["bench"])
    monkeypatch.setattr(KafkaCluster, "fetch", lambda _: signal.raise_signal(number))
    before = (
        signal.signal(signal.SIGINT, signal.default_int_handler),
        signal.getsignal(signal.SIGTERM),
    )
    try:
        assert beside_kafka.main() == 130
    finally:
        signal.signal(signal.SIGINT, before[0])
        signal.signal(signal.SIGTERM, before[1])
    assert capsys.readouterr().err == "bench: interrupted\n"


def test_a_row_that_has_fallen_back_is_marked() -> None:
    now, before = (
        [Measure("start", "s", samples=[seconds]), Measure("stop", "s", samples=[1.0])]
        for seconds in (1.1, 1.0)
    )
    new = [Measure("new", "s", samples=[1.0]), Measure("new", "s")]
    _, cells = Result("", {LocalCluster.name: now + new[:1], "commit abc": before + new[1:]}).table(
        "commit abc"
    )
    assert [row[-1] for row in cells] == ["0.91 FELL BACK", "1.00", ""]


def test_a_floor_does_not_stand_in_the_column_of_raftlog() -> None:
    floor = Measure("  floor: a stub", "/s", samples=[68_399])
    result = Result("", {kind.name: [floor] for kind in KINDS})
    assert result.rows(KafkaCluster.name) == [Row("  floor: a stub (68,400 /s)", "", "")]


def result_of(unit: str, *figures: float, machine: str = "Some machine") -> Result:
    """Return the figures of raftlog, of Apache Kafka with its defaults, and of a flushing one."""
    names = (LocalCluster.name, KafkaCluster.name, release_page.KAFKA_FLUSHING)
    rows = ([Measure("what", unit, samples=[0, each, 10 * each])] * 2 for each in figures)
    return Result(machine, dict(zip(names, rows, strict=False)))


def test_a_run_reaches_both_pages_with_its_losses_and_its_missing_rows(docs: Path) -> None:
    results = {
        "nodes": result_of("s", 1, 12),
        "failover": result_of("s", 0.2, 10),
        "single-1x1": result_of("/s", 1000, 2000, 250),
        "offset-commit": result_of("ms", 1, 3, 0.5),
    }
    save(docs / "saved.json", results)
    release_page.write_page(docs / "saved.json", docs)
    for name in (pages.BENCHMARKS, pages.README):
        text = (docs / name).read_text(encoding="utf-8")
        assert "| 1,000 /s | 250 /s | 2,000 /s | 4.0 | **0.50, behind** |" in text
        assert "| commit an offset | 1.0 ms | 0.50 ms | 3.0 ms | **0.50, behind** | 3.0 |" in text
        assert "| commit an empty transaction | not measured |" in text
        assert "\nSome machine.\n" in text
    assert "resume 0.20 s after a leader is killed" in text
    assert "Apache Kafka needs 12 s to start" in text


@pytest.mark.parametrize(
    "other",
    [
        {"failover": result_of("s", 1, 2, machine="Another")},
        {"tls": result_of("s", 1, 2)},
        {"delay": result_of("ms", 1, 2)},
    ],
    ids=["another machine", "another command", "a missing column"],
)
def test_results_that_are_not_of_one_run_are_refused(docs: Path, other: dict[str, Result]) -> None:
    save(docs / "saved.json", {"nodes": result_of("s", 1, 12), **other})
    with pytest.raises(ClientError, match="the results of one run"):
        release_page.write_page(docs / "saved.json", docs)
    assert (docs / pages.BENCHMARKS).read_text(encoding="utf-8") == pages.benchmarks_page()


def saved_with(machine: object = "m", *, ours: int = 1, **changes: object) -> str:
    row = {"what": "writes", "unit": "/s", "samples": [1], **changes}
    return json.dumps(
        {
            "tls": {
                "machine": machine,
                "systems": {LocalCluster.name: [row] * ours, KafkaCluster.name: [row]},
            }
        }
    )


ODD_ROWS = [
    {"what": "a|b"},
    {"what": "a\nb"},
    {"unit": "\ud800"},
    {"samples": ["1"]},
    {"samples": [None]},
    {"samples": [float("nan")]},
    {"ours": 2},
]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        '{"tls": {}}',
        pytest.param("[" * 100_000, id="deep"),
        saved_with([]),
        *(saved_with(**row) for row in ODD_ROWS),
    ],
)
def test_another_file_is_refused(tmp_path: Path, text: str) -> None:
    (tmp_path / "other").write_text(text, encoding="utf-8")
    with pytest.raises(ClientError, match="was not written by"):
        load(tmp_path / "other")
