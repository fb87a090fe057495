"""A sink with upserts says that its table differs, for as long as a bad record costs a row."""

from __future__ import annotations

from functools import partialmethod
from unittest import mock

import pytest

from raftlog import Record
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.pipelines.jobs.sink import progress
from raftlog.pipelines.jobs.sink.bad_records.unresolved import UnresolvedRecords
from raftlog.pipelines.tables.scan import Scanner
from tests.in_process import run_here
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.tables.envelopes import UNCHANGED, change, tombstone
from tests.waiting import eventually

from .targets import Target

UPSERT = "--upsert"


def test_a_bad_record_counts_until_a_later_one_has_its_key(
    target: Target, database: Database
) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY, n int CHECK (n >= 0))")
    assert "differs" not in target.sink(change("c", 1, n=1), options=UPSERT)
    bad = [change("u", key, n=-1) for key in (1, 2, 3)]
    notes = target.sink(*bad, change("u", 3, n=3), options=UPSERT, status=1)
    assert "orders differs from its source: it lacks 2 rows" in notes
    assert "violates check constraint" in notes.splitlines()[-1]
    assert "it lacks 2 rows" in target.sink(options=UPSERT, status=1)
    assert "it lacks 1 row " in target.sink(change("u", 1, n=5), options=UPSERT, status=1)
    assert "differs" not in target.sink(change("d", 2), tombstone(2), options=UPSERT)
    assert database.value("SELECT count(*) FROM orders_errors") == 2


@pytest.mark.long
@pytest.mark.parametrize("constraint", ["CHECK (n <> 2 OR id = 2)", "UNIQUE"])
def test_a_placeholder_does_not_resolve_a_bad_record(
    target: Target, database: Database, constraint: str
) -> None:
    database.run(f"CREATE TABLE orders (id int PRIMARY KEY, n int {constraint})")
    target.sink(change("c", 1, n=1, big="old"), change("c", 2, n=2), options=UPSERT)
    target.sink(change("u", 1, n=2, big="new"), options=UPSERT, status=1)
    target.sink(change("u", 1, n=3, big=UNCHANGED), change("d", 2), options=UPSERT, status=1)
    target.sink(options="--upsert --repair", status=1)
    assert database.run("SELECT n, big FROM orders") == [(3, "old")]
    target.sink(change("u", 1, n=4, big="new"), options="--upsert --repair")
    assert database.run("SELECT 1 FROM orders_errors") == []


def test_a_sink_that_starts_never_reports_a_resolved_record(
    target: Target, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY, n int CHECK (n >= 0))")
    target.sink(change("c", 1, n=-1), options=UPSERT, status=1)
    target.sink(change("u", 1, n=1), options=UPSERT)

    reports = mock.Mock(wraps=WorkReport)
    monkeypatch.setattr(progress, "WorkReport", reports)
    monkeypatch.setattr(progress, "REPORT_INTERVAL_S", 0)
    target.sink(options=UPSERT)
    assert {call.kwargs["problems"] for call in reports.call_args_list} == {()}


@pytest.mark.long
@pytest.mark.parametrize("cure", ["truncation", "repair", "deletion"])
def test_what_else_resolves_a_bad_record(target: Target, database: Database, cure: str) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY, n int CONSTRAINT c CHECK (n >= 0))")
    target.sink(change("c", 1, n=-1), options=UPSERT, status=1)
    if cure == "truncation":
        target.sink(change("t"), options=UPSERT)
    elif cure == "repair":
        database.run("ALTER TABLE orders DROP CONSTRAINT c")
        target.sink(options="--upsert --repair")
    else:
        database.run("DELETE FROM orders_errors")
    assert "differs" not in target.sink(options=UPSERT)


@pytest.mark.long
def test_only_a_change_event_with_a_key_makes_a_difference(
    target: Target, database: Database
) -> None:
    database.run("CREATE TABLE orders (id int, n int CHECK (n >= 0))")
    plain = [Record({"n": 1}, key="1"), Record({"n": -1}, key="1"), Record("{", key="2"), "{"]
    assert "differs" not in target.sink(*plain, options=UPSERT)
    assert database.value("SELECT count(*) FROM orders_errors") == 3
    of_debezium = change("c", 3, n=-1, columns=None)
    assert "it lacks 1 row " in target.sink(of_debezium, options=UPSERT, status=1)


@pytest.mark.long
def test_a_dismissed_event_no_longer_fails_the_sink(target: Target, database: Database) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY, n int CHECK (n >= 0))")
    options = f"--upsert --name {database.name}"
    dismiss = ("jobs", "dismiss-bad-records", database.name)
    target.sink(change("c", 1, n=-1), options=options, status=1)
    assert "dismissed 1 bad record " in run_here(*dismiss)[0]
    target.sink(Record("{", key="2"), options=options)
    assert "dismissed 1 bad record " in run_here(*dismiss)[0]


@pytest.mark.long
def test_the_bad_records_of_an_appending_sink_are_no_difference(target: Target) -> None:
    assert "differs" not in target.sink('{"n": 1}', "{")


@pytest.mark.long
@pytest.mark.parametrize(("is_event", "expected"), [(True, [0, 1, 12, 13]), (False, [])])
def test_a_start_reads_the_topic_only_where_an_event_is_unresolved(
    target: Target,
    database: Database,
    monkeypatch: pytest.MonkeyPatch,
    is_event: bool,
    expected: list[int],
) -> None:
    database.run("CREATE TABLE orders (id int, n int CHECK (n >= 0))")
    rows = [(1, -1), (1, 1), *[(2, 2)] * 10, (3, -1), (3, 3), (2, 2)]
    records = [
        change("u", key, n=n) if is_event else Record({"n": n}, key=str(key)) for key, n in rows
    ]
    target.sink(records[0], options=UPSERT, status=int(is_event))
    target.sink(*records[1:13], options=UPSERT, status=int(is_event))
    target.sink(*records[13:], options=UPSERT)
    assert database.value("SELECT count(*) FROM orders_errors") == 2

    monkeypatch.setattr(Scanner, "chunks", partialmethod(Scanner.chunks, rows_max=1))
    resolve = mock.Mock(wraps=UnresolvedRecords._resolve)
    monkeypatch.setattr(UnresolvedRecords, "_resolve", lambda *arguments: resolve(*arguments))
    target.sink(options=UPSERT)
    assert [call.args[-1].offset for call in resolve.call_args_list] == expected


@pytest.mark.long
def test_a_start_with_upserts_does_not_scan_the_table(target: Target) -> None:
    target.sink(Record(key="a", value='{"note": "x"}'), options="--upsert")

    def scan_count() -> int:
        # A session has reported its statistics once it has ended.
        sessions = "SELECT FROM pg_stat_activity WHERE application_name LIKE 'raftlog%'"
        eventually(lambda: not target.database.run(sessions))
        query = "SELECT seq_scan FROM pg_stat_user_tables WHERE relname = 'orders'"
        return int(target.database.value(query))

    before = scan_count()
    target.sink(options="--upsert")
    assert scan_count() == before
