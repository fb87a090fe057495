"""Time removes no current row and creates no event unasked, and `doctor` warns beforehand."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest
from raftlog_cli.commands.jobs.tasks import task_of
from raftlog_cli.common_options import Given

from raftlog import Admin, Record
from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import iso_time
from raftlog.clients.admin.queries.groups import commit_offsets
from raftlog.clients.admin.queries.shares import alter_share_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records.captured.erasure import DAY_MS, PERIOD, event_configs
from raftlog.ops.doctor.findings import Finding
from raftlog.pipelines.job_state.kinds import KINDS
from raftlog.pipelines.jobs.capture.erasure import has_erased
from raftlog.pipelines.jobs.capture.state import decode_state
from raftlog.pipelines.jobs.capture.topics import read_state
from raftlog.pipelines.jobs.runtime.job_file import read_jobs
from raftlog.testing import Cluster
from tests.pipelines.tables.lakes import Lake
from tests.released.test_capture_additions import values_in

from .captures import Pipeline
from .days import pass_days as pass_days

pytestmark = pytest.mark.usefixtures("pass_days")
Days = Callable[[float], None]

ROWS = "INSERT INTO @ VALUES (1), (2), (3); "
FULL = "ALTER TABLE @ REPLICA IDENTITY FULL; "
KEYED = "CREATE TABLE @ (id int PRIMARY KEY, note text); " + ROWS
KEYLESS = "CREATE TABLE @ (id int NOT NULL, note text); " + ROWS + FULL
UPDATE = "UPDATE @ SET note = 'a' WHERE id = 1"
# How each table begins, and what happens to it. All keep the rows 1, 2 and 3.
HISTORIES = {
    "moved": (KEYED, "CREATE SCHEMA archive; ALTER TABLE @ SET SCHEMA archive"),
    "dropped": (KEYED, "DROP TABLE @"),
    "updated": (KEYED + FULL, UPDATE),
    "corrected": (KEYED + "UPDATE @ SET id = 4 WHERE id = 1", "UPDATE @ SET id = 1 WHERE id = 4"),
    "narrowed": (KEYED, "ALTER TABLE @ DROP note"),
    "keyless": (KEYLESS, UPDATE),
    "indexed": (KEYLESS + "CREATE UNIQUE INDEX ON @ (id)", UPDATE),
    "loaded": (KEYLESS, "ALTER TABLE @ ADD PRIMARY KEY (id)"),
}


@pytest.fixture
def brokers(cluster: Cluster) -> Iterator[Brokers]:
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=30)) as connected:
        yield connected


def run(pipeline: Pipeline, **statements: str) -> None:
    pipeline.database.run(*(text.replace("@", table) for table, text in statements.items()))


def diagnose(pipeline: Pipeline) -> tuple[list[Finding], list[str]]:
    """Return the findings and notes on the topics and readers of this test."""
    own = f"{pipeline.database.name}."
    with Admin(pipeline.servers) as admin:
        found = admin.diagnose()
    findings = [
        each for each in found if own in each.text and each.check in ("jobs", "lost-records")
    ]
    return findings, [each for each in found.notes if own in each]


def test_ninety_days_remove_no_row_and_create_no_event(
    pipeline: Pipeline, pass_days: Days, tmp_path: Path
) -> None:
    def copy(folder: str) -> None:
        options = ("--delta", str(tmp_path / folder), "--upsert", "--until-end")
        pipeline.command("sink", pipeline.topic("*"), *options)

    for step in (0, 1):
        run(pipeline, **{name: steps[step] for name, steps in HISTORIES.items()})
        assert "erase" not in pipeline.capture("*")
    copy("old")
    for days in (10, 20, 60):
        pass_days(days)
        assert "copied 0 records" in pipeline.capture("*")
    for folder in ("old", "new"):
        copy(folder)
        for name in HISTORIES:
            assert sorted(Lake("delta", tmp_path / folder / name).column("id")) == [1, 2, 3], name

    findings, notes = diagnose(pipeline)
    assert findings == []
    dropped, moved, stale = (each for each in notes if "remain in" in each)
    assert dropped.endswith(pipeline.topic("dropped"))
    assert moved.endswith(pipeline.topic("moved"))
    pipeline.follow_advice(dropped, "--yes")
    pipeline.follow_advice(stale)
    assert pipeline.capture("*").count("copying its rows") == 5
    assert [each for each in diagnose(pipeline)[1] if "remain in" in each] == [moved]


def test_a_later_erase_leaves_a_whole_period_to_follow_the_warning(
    pipeline: Pipeline, pass_days: Days
) -> None:
    run(pipeline, kept=KEYED, lost=KEYED, moved=KEYED, t=KEYED + FULL)
    pipeline.capture("*")
    run(pipeline, kept="DROP TABLE @, lost", moved=HISTORIES["moved"][1])
    pipeline.capture("*")
    pass_days(10)
    run(pipeline, t=UPDATE)
    said = pipeline.capture("*", "--erase")
    (kept, lost), notes = diagnose(pipeline)
    date = iso_time(pipeline.definition("lost").erasure.emptying.time_ms + 9 * DAY_MS)
    assert lost.text.endswith(f"will empty topic {pipeline.topic('lost')} and its copies at {date}")
    assert date in said
    assert f"will send all rows of topic {pipeline.topic('t')} again" in str(notes)

    pipeline.follow_advice(kept.fixes[0].command)
    assert diagnose(pipeline)[0] == [lost]
    pass_days(10)
    assert "--no-erase" in pipeline.capture("*")
    assert [pipeline.ops(each) for each in ("kept", "lost", "moved")] == ["rrr", "", "rrr"]
    assert diagnose(pipeline)[0] == []


def test_a_topic_keeps_the_last_table_that_was_replaced(
    pipeline: Pipeline, pass_days: Days
) -> None:
    def ops_after(days: float) -> list[str]:
        pass_days(days)
        pipeline.capture("*")
        return [pipeline.ops(each) for each in ("dropped", "swapped", "nightly")]

    empty = "; CREATE TABLE @ (id int PRIMARY KEY)"
    run(pipeline, dropped=KEYED, swapped=KEYED, nightly=KEYLESS)
    pipeline.capture("*")
    run(pipeline, dropped="DROP TABLE @" + empty, swapped=HISTORIES["moved"][1] + empty)
    for _ in range(2):
        run(pipeline, nightly=f"DROP TABLE @; {KEYLESS}")
        pipeline.capture("*")
    kept, due = (each for each in diagnose(pipeline)[1] if "replaced tables" in each)
    assert kept.endswith("public.dropped public.swapped")
    assert due.endswith(f"{pipeline.topic('nightly')} {PERIOD}")
    assert ops_after(30) == ["rrrt", "rrrt", "trrrtrrr"]

    pipeline.follow_advice(kept.removesuffix(" public.swapped"))
    pipeline.capture("*")
    pass_days(5)
    pipeline.capture("*", "--erase")
    assert ops_after(5) == ["", "rrrt", "trrrtrrr"]
    assert ops_after(5)[1] == "t"
    assert "replaced tables" not in str(diagnose(pipeline)[1])


def test_only_the_state_of_0_5_0_erases_without_the_option(
    cluster: Cluster, brokers: Brokers
) -> None:
    def erases(*paths: str) -> bool:
        values = {key: value for path in paths for key, value in values_in(path).items()}
        return has_erased(decode_state("_capture.shop", values), brokers)

    topic = "shop.public.orders"
    cluster.create_topic(topic, config=event_configs({}, has_key=True))
    assert not erases("capture-1/records.tsv")
    assert not erases("definitions-1/state.tsv")
    assert erases("definitions-1/state.tsv", "capture-erasure-1/state.tsv")
    # This is a capture of 0.4.0 that 0.5.0 has continued.
    with Admin(cluster.bootstrap_servers) as admin:
        admin.alter_configs("topic", topic, unset=[PERIOD])
    assert not erases("definitions-1/state.tsv", "capture-erasure-1/state.tsv")


def test_a_capture_of_0_5_0_erases_until_its_job_turns_that_off(
    pipeline: Pipeline, brokers: Brokers, pass_days: Days, tmp_path: Path
) -> None:
    name = pipeline.database.name
    run(pipeline, first=KEYED, second=KEYED)
    pipeline.capture("*", "--erase")
    run(pipeline, first="DROP TABLE @")
    pipeline.capture("*")
    pass_days(8)
    run(pipeline, log=KEYLESS, loaded=KEYED)
    pipeline.capture("*")
    pass_days(2)
    identity = msgspec.to_builtins(read_state(brokers, name).identity)
    del identity["erases"]
    earlier = {"cleanup.policy": "delete", "retention.ms": str(14 * DAY_MS)}
    with Admin(pipeline.servers) as admin:
        admin.produce(
            f"_capture.{name}",
            [Record(json.dumps(identity).encode(), key=b"identity", partition=0)],
        )
        admin.alter_configs(
            "topic", [pipeline.topic("log"), pipeline.topic("loaded")], configs=earlier
        )

    assert "`erase = false`" in pipeline.capture("*")
    assert pipeline.ops("first") == "rrr"  # It is overdue, but 0.5.0 gave no warning.
    assert pipeline.configs("loaded")["cleanup.policy"] == "delete"
    assert f"current rows from topic {pipeline.topic('log')}" in str(diagnose(pipeline)[1])
    pass_days(10)
    run(pipeline, second="DROP TABLE @")
    assert "`erase = false`" in pipeline.capture("*")
    assert pipeline.configs("loaded")["cleanup.policy"] == "compact,delete"

    file = tmp_path / "jobs.toml"
    keys = f'capture = "{pipeline.database.url}"\ntables = ["*"]\nerase = false\nuntil-end = true'
    file.write_text(f"[{name}]\n{keys}")
    (job,) = read_jobs(file, KINDS)
    with task_of(job, Given(pipeline.servers)).open() as work:
        work(lambda: False, lambda _report: None)
    pass_days(20)
    assert "erase" not in pipeline.capture("*")
    assert [pipeline.ops(each) for each in ("first", "second", "log", "loaded")] == [
        "",
        *["rrr"] * 3,
    ]


def start_readers(pipeline: Pipeline, brokers: Brokers, lake: Path) -> list[str]:
    """Let one reader of each kind read all of the table `t`, and return their names."""
    topic = pipeline.topic("t")
    names = [
        f"{pipeline.database.name}.{kind}" for kind in ("group", "queue", "plain", "job", "sql")
    ]
    group, queue, plain, job, target = names
    commit_offsets(brokers, group, {TopicPartition(topic, 0): 3}, "")
    alter_share_offsets(brokers, queue, {TopicPartition(topic, 0): 3})
    pipeline.command("sink", topic, "--delta", str(lake / plain), "--group", plain, "--until-end")
    pipeline.command("sink", f"{topic}*", "--delta", str(lake), "--name", job, "--until-end")
    pipeline.command("sql", f'select op from "{topic}"', "--into", target, "--until-end")
    return names


def test_compaction_waits_for_the_cut_of_a_later_key(
    pipeline: Pipeline, brokers: Brokers, pass_days: Days
) -> None:
    def policies() -> list[str | None]:
        return [pipeline.configs(each)["cleanup.policy"] for each in ("t", "replaced", "undone")]

    add_key = "ALTER TABLE @ ADD PRIMARY KEY (id)"
    run(pipeline, t=KEYLESS, replaced=KEYLESS, undone=KEYLESS)
    pipeline.capture("*")
    pass_days(10)
    run(pipeline, t=add_key, replaced=f"DROP TABLE @; {KEYED}", undone=add_key)
    pipeline.capture("*")
    run(pipeline, t=f"{UPDATE}; {UPDATE}", undone="ALTER TABLE @ DROP CONSTRAINT @_pkey")
    pipeline.capture("*")
    key = TopicPartition(pipeline.topic("t"), 0)
    for group, offset in (("before", 1), ("after", 8)):
        commit_offsets(brokers, f"{pipeline.database.name}.{group}", {key: offset}, "")

    pass_days(8)
    pipeline.capture("*")
    assert (pipeline.ops("t"), policies()) == ("rrrtrrruu", ["delete"] * 3)
    findings, notes = diagnose(pipeline)
    assert any(".before" in each.text and "will soon lose" in each.text for each in findings)
    assert any(".after" in each.text and "deletes and updates" in each.text for each in findings)
    assert f"overwritten rows stay in topic {pipeline.topic('replaced')}" in str(notes)

    pass_days(2)
    pipeline.capture("*")
    assert policies() == ["compact,delete", "delete", "delete"]
    pass_days(10)
    assert (pipeline.ops("t"), pipeline.ops("replaced")) == ("trru", "rrrtrrr")


def test_a_late_reader_of_inserts_is_not_warned(
    pipeline: Pipeline, brokers: Brokers, pass_days: Days, tmp_path: Path
) -> None:
    run(pipeline, t=KEYED)
    pipeline.capture("t")
    start_readers(pipeline, brokers, tmp_path)
    run(pipeline, t="INSERT INTO @ VALUES (4), (5)")
    pipeline.capture("t")
    pass_days(30)
    assert diagnose(pipeline)[0] == []


@pytest.mark.parametrize(
    ("table", "change", "words", "margin_days"),
    [
        (KEYLESS, f"{ROWS} TRUNCATE @", ("will soon lose records", "may overtake"), 2),
        (KEYED, "DELETE FROM @ WHERE id = 1", ("deletes and updates",), 14),
    ],
    ids=["truncation", "tombstone"],
)
def test_each_kind_of_reader_is_warned_before_a_deletion(
    pipeline: Pipeline,
    brokers: Brokers,
    pass_days: Days,
    tmp_path: Path,
    table: str,
    change: str,
    words: tuple[str, ...],
    margin_days: int,
) -> None:
    run(pipeline, t=table)
    pipeline.capture("t")
    readers = start_readers(pipeline, brokers, tmp_path)
    pass_days(8)  # The age of what they have read must not count.
    run(pipeline, t=change)
    pipeline.capture("t")
    ops = pipeline.ops("t")
    pass_days(4)
    assert diagnose(pipeline)[0] == []

    pass_days(2.9)
    findings, _ = diagnose(pipeline)
    for reader in readers:
        (finding,) = (each for each in findings if reader in each.text)
        assert any(each in finding.text for each in words)
    with Admin(pipeline.servers) as admin:
        (job,) = (
            each for each in admin.list_jobs() if each.name == f"{pipeline.database.name}.job"
        )
    assert round(job.retention_left_s * 1000 / DAY_MS) == margin_days

    (advice,) = {each.fixes[0].command for each in findings}
    pipeline.follow_advice(advice)
    pass_days(3)
    pipeline.capture("t")
    assert (diagnose(pipeline)[0], pipeline.ops("t")) == ([], ops)
