"""With --erase, what the database has deleted leaves the cluster and the lakes within 30 days."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftlog import Admin
from raftlog.clients.records.captured.erasure import event_configs
from raftlog.testing import Cluster
from tests.file_contents import contents_of
from tests.pipelines.jobs.query.postgres.test_view_versions import PRICES, Shop
from tests.pipelines.tables.lakes import FORMATS, Lake

from .captures import Pipeline, read_messages
from .days import pass_days as pass_days

# Each has its own table. `gone` stands for a value that names the table.
PLAIN = "CREATE TABLE t (id text PRIMARY KEY, mail text, credit numeric(4,2)); "
KEPT = "INSERT INTO t VALUES ('kept', 'a', 1), "
DELETIONS = {
    "deleted": (
        PLAIN + KEPT + "('gone', 'gone', 1), ('b', 'gone', 1)",
        "DELETE FROM t WHERE id = 'gone'; UPDATE t SET mail = 'b'",
    ),
    "keyless": (
        "CREATE TABLE t (id text); ALTER TABLE t REPLICA IDENTITY FULL; "
        "INSERT INTO t VALUES ('kept'), ('gone')",
        "DELETE FROM t WHERE id = 'gone'",
    ),
    "bad": (PLAIN + KEPT + "('gone', 'gone', 'NaN')", "DELETE FROM t WHERE id = 'gone'"),
    "overwritten": (
        PLAIN + KEPT + "('gone', 'gone', 1); ALTER TABLE t REPLICA IDENTITY FULL",
        "UPDATE t SET id = 'b' WHERE id = 'gone'; UPDATE t SET mail = 'b'",
    ),
    "truncated": (PLAIN + KEPT + "('gone', 'gone', 1)", "TRUNCATE t; " + KEPT + "('b', 'b', 1)"),
    "column": (PLAIN + KEPT + "('b', 'gone', 1)", "ALTER TABLE t DROP mail"),
    "partition": (
        "CREATE TABLE t (id text PRIMARY KEY) PARTITION BY LIST (id); "
        "CREATE TABLE a PARTITION OF t FOR VALUES IN ('kept'); "
        "CREATE TABLE b PARTITION OF t DEFAULT; INSERT INTO t VALUES ('kept'), ('gone')",
        "DROP TABLE b",
    ),
    "dropped": (PLAIN + KEPT + "('gone', 'gone', 1)", "DROP TABLE t"),
}


@pytest.mark.long
def test_deleted_values_leave_all_files(
    pipeline: Pipeline, cluster: Cluster, pass_days: Callable[[float], None], tmp_path: Path
) -> None:
    def change(step: int) -> None:
        for name, statements in DELETIONS.items():
            statement = re.sub(r"\bt\b", f"t_{name}", statements[step])
            pipeline.database.run(statement.replace("gone", f"gone-{name}"))

    def run_jobs(status: int = 0) -> None:
        pipeline.capture("public.*", "--erase")
        for form in FORMATS:
            options = (f"--{form}", str(tmp_path / form), "--upsert", "--until-end")
            pipeline.command("sink", pipeline.topic("*"), *options, status=status)
        topic = pipeline.topic("t_deleted")
        view = ("--latest-rows", topic, "--key", "id", "--into", "mails", "--until-end")
        pipeline.command("sql", f'select id, mail from "{topic}"', *view)

    def traces(directory: Path) -> dict[str, Path]:
        pattern = re.compile(f"gone-({'|'.join(DELETIONS)})".encode())
        found = contents_of(directory)
        return {name.decode(): path for path, content in found for name in pattern.findall(content)}

    places = [Path(cluster.directory), *(tmp_path / form for form in FORMATS)]
    change(0)
    run_jobs(status=1)  # Because of the bad record.
    change(1)
    assert all(traces(place).keys() == DELETIONS.keys() for place in places)
    for _ in range(3):
        run_jobs()
        pass_days(9.5)
    assert [traces(place) for place in places] == [{}, {}, {}]

    for name in DELETIONS:
        table = f"t_{name}"
        assert name == "dropped" or "kept" in str(pipeline.events(table))
        ids = [] if name == "dropped" else pipeline.database.run(f"SELECT id FROM {table}")
        for form in FORMATS:
            assert set(zip(Lake(form, tmp_path / form / table).column("id"))) == set(ids)


def test_doctor_warns_of_a_retention_that_deletes_current_rows(
    pipeline: Pipeline, cluster: Cluster
) -> None:
    def fixes() -> list[str]:
        with Admin(cluster.bootstrap_servers) as admin:
            findings = admin.diagnose().findings
        return [each.fixes[0].command for each in findings if "current rows" in each.text]

    pipeline.database.run(PLAIN)
    pipeline.capture("t")
    pipeline.command(
        "topics", "alter", pipeline.topic("t"), "-c", "retention.ms=604800000", "--yes"
    )
    (fix,) = fixes()
    pipeline.command(*shlex.split(fix)[1:])
    assert fixes() == []


def test_doctor_has_the_command_for_a_topic_of_an_earlier_release(
    pipeline: Pipeline, cluster: Cluster, pass_days: Callable[[float], None]
) -> None:
    def notes() -> list[str]:
        with Admin(cluster.bootstrap_servers) as admin:
            return [each for each in admin.diagnose().notes if pipeline.topic("dropped") in each]

    for table in ("dropped", "t"):
        cluster.create_topic(pipeline.topic(table), config={"cleanup.policy": "compact"})
    for statement in (PLAIN + KEPT + "('gone', 'a', 1)", "DELETE FROM t WHERE id = 'gone'"):
        pipeline.database.run(statement)
        pipeline.capture("t")
    pass_days(30)
    assert pipeline.ops("t") == "rrd-"
    (note,) = notes()
    pipeline.command(*shlex.split(note.partition("run: raftlog")[2]))
    pass_days(1)
    pass_days(15)  # For the tombstone.
    assert (pipeline.ops("t"), notes()) == ("r", [])


def test_a_renamed_table_is_erased_after_its_drop_but_not_one_that_was_left_out(
    pipeline: Pipeline, pass_days: Callable[[float], None]
) -> None:
    database = pipeline.database
    database.run(PLAIN, "CREATE TABLE old (id int PRIMARY KEY); INSERT INTO old VALUES (1)")
    pipeline.capture("*", "--erase")
    database.run(KEPT + "('b', 'b', 1)", "ALTER TABLE t RENAME TO renamed; DROP TABLE old")
    pipeline.capture("*")
    pass_days(10)
    pipeline.capture("*", "--exclude=old")
    assert pipeline.ops("t") == "cc"  # The table still exists.
    database.run("DROP TABLE renamed; CREATE TABLE other (id int PRIMARY KEY)")
    pipeline.capture("*", "--exclude=old")
    pass_days(10)
    pipeline.capture("*", "--exclude=old")
    assert [pipeline.ops(each) for each in ("t", "renamed", "old")] == ["", "", "r"]


def test_a_dropped_table_is_erased_if_a_view_has_its_name_or_it_is_no_longer_named(
    pipeline: Pipeline, pass_days: Callable[[float], None], tmp_path: Path
) -> None:
    database = pipeline.database
    names = ("t", "left_out", "named", "t_view")
    lake = Lake("delta", tmp_path / "lake")
    sink = ("sink", pipeline.topic("t_view"), *lake.option, "--upsert", "--until-end")
    for name in names:
        database.run(f"CREATE TABLE {name} (id int PRIMARY KEY); INSERT INTO {name} VALUES (1)")
    pipeline.capture(*names, "--erase")
    pipeline.capture("t*", "named", "--accept-loss")
    database.run("DROP TABLE left_out, named, t_view; CREATE VIEW t_view AS TABLE t")
    assert "no changes of views" in pipeline.capture("t", "t_view", status=1)
    pipeline.capture("t*")
    assert "was dropped" in pipeline.command(*sink)
    assert lake.column("id") == [1]
    pass_days(10)
    pipeline.capture("t*")
    pipeline.command(*sink)
    assert [pipeline.ops(each) for each in names] == ["r", "r", "", ""]
    assert lake.column("id") == []


def test_a_clock_that_was_behind_does_not_empty_a_dropped_table_early(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipeline.database.run(PLAIN + KEPT + "('a', 'a', 1); CREATE TABLE u (id int PRIMARY KEY)")
    pipeline.capture("public.*", "--erase")
    pipeline.database.run("DROP TABLE t")
    with monkeypatch.context() as patch:
        patch.setattr(
            "raftlog.pipelines.jobs.capture.erasure.time", SimpleNamespace(time_ns=lambda: 10**9)
        )
        pipeline.capture("public.*")
    pipeline.capture("public.*")
    assert pipeline.ops("t") == "rr"


def test_the_configs_of_the_user_never_expire_current_rows() -> None:
    own = {"retention.ms": "1000", "min.compaction.lag.ms": str(10**10)}
    keyed = event_configs(own, has_key=True)
    assert keyed["retention.ms"] == "-1"
    assert int(keyed["max.compaction.lag.ms"]) > 10**10
    assert event_configs(own, has_key=False)["retention.ms"] == "1000"


def test_the_advice_for_a_table_that_lost_its_key_gets_no_warning(pipeline: Pipeline) -> None:
    pipeline.database.run(PLAIN + "ALTER TABLE t REPLICA IDENTITY FULL")
    pipeline.capture("*")
    pipeline.database.run("ALTER TABLE t DROP CONSTRAINT t_pkey")
    advice = re.findall("run `raftlog (topics alter .*?)`", pipeline.capture("*"))[0]
    assert "retention.ms=-1" not in pipeline.command(*shlex.split(advice))


def test_late_copies_continue_at_a_truncation(
    pipeline: Pipeline, pass_days: Callable[[float], None], tmp_path: Path
) -> None:
    def copied_ids(name: str) -> set[str]:
        lake = Lake("delta", tmp_path / name)
        said = pipeline.command(
            "sink", pipeline.topic("t"), *lake.option, "--upsert", "--until-end"
        )
        assert "by retention" not in said
        return set(lake.column("id"))

    pipeline.database.run(PLAIN + KEPT + "('a', 'a', 1)")
    pipeline.capture("t", "--partitions", "2")
    assert copied_ids("late") == {"kept", "a"}
    pipeline.database.run("UPDATE t SET mail = ''; TRUNCATE t; " + KEPT + "('b', 'b', 1)")
    pipeline.capture("t")
    pass_days(10)
    pipeline.capture("t")
    assert sorted(pipeline.ops("t")) == list("cctt")
    assert copied_ids("late") == copied_ids("new") == {"kept", "b"}


def test_a_consumer_keeps_its_offset_in_an_emptied_topic(
    pipeline: Pipeline, pass_days: Callable[[float], None]
) -> None:
    pipeline.database.run(PLAIN + KEPT + "('a', 'a', 1)")
    pipeline.database.run("CREATE TABLE u (id int PRIMARY KEY); INSERT INTO u VALUES (1)")
    pipeline.capture("public.*", "--erase")
    next_offset = pipeline.events("t")[-1].offset + 1
    pipeline.database.run("DROP TABLE t, u; CREATE TABLE v (id int PRIMARY KEY)")
    pipeline.capture("public.*")
    pipeline.command("configs", "unset", "topic", pipeline.topic("u"), "max.compaction.lag.ms")
    pass_days(10)
    assert f"emptying {pipeline.topic('t')}" in pipeline.capture("public.*")
    assert (pipeline.ops("t"), pipeline.ops("u")) == ("", "r")
    assert pipeline.definition("t").snapshot.start_offsets == {0: next_offset}


def test_a_table_without_a_key_gets_a_second_snapshot_only_after_a_late_delete(
    pipeline: Pipeline, pass_days: Callable[[float], None]
) -> None:
    pipeline.database.run(DELETIONS["keyless"][0] + ", ('late')")
    pipeline.capture("t", "--erase")
    for value in ("gone", "late"):
        pipeline.database.run(f"DELETE FROM t WHERE id = '{value}'")
        pipeline.capture("t")
        pass_days(9.5)
    assert "sending its rows again" in pipeline.capture("t")
    pass_days(9.5)
    assert "copied 0 records" in pipeline.capture("t")
    assert pipeline.ops("t") == "tr"


@pytest.mark.long
def test_a_view_continues_after_an_erasure(
    pipeline: Pipeline, tmp_path: Path, pass_days: Callable[[float], None]
) -> None:
    with closing(Shop(pipeline, tmp_path)) as shop:

        def run_jobs() -> None:
            pipeline.capture("public.*", "--erase")
            pipeline.command(*shop.words, "--until-end")

        shop.change()
        shop.commit("TRUNCATE prices, items", PRICES.format(2))
        run_jobs()
        pass_days(9.5)
        shop.commit("UPDATE prices SET cents = 3 WHERE id = 1")
        run_jobs()
        assert set(pipeline.ops("items")) <= {"t"}
        rows = {each.key(): each.value() for each in read_messages(pipeline.servers, shop.target)}
        assert {tuple(json.loads(each).values()) for each in rows.values() if each} == shop.answers[
            -1
        ]
