"""The fast path of `sink --postgres` for a backlog of whole rows, and the ways back from it."""

from __future__ import annotations

import random
from decimal import Decimal

import pytest

from raftlog import Record
from raftlog.pipelines.jobs.sink.postgres import table as postgres_table
from raftlog.pipelines.jobs.sink.postgres.table import BACKLOG_RECORDS_MIN, PostgresTable
from raftlog.pipelines.tables.changes.parsing import ChangeParser
from tests.in_process import outcome_of
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.tables.envelopes import COLUMNS, UNCHANGED, change, tombstone
from tests.seeds import seeds

from .targets import Target

pytestmark = pytest.mark.long


@pytest.fixture
def fast_commits(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each commit that has tried the fast path, whether it has written its rows."""
    outcomes: list[bool] = []
    write = PostgresTable._write_converted

    def watched(sink: PostgresTable, parts: list) -> None:
        outcomes.append(False)
        write(sink, parts)
        outcomes[-1] = True

    monkeypatch.setattr(PostgresTable, "_write_converted", watched)
    return outcomes


def backlog() -> list[Record]:
    return [change("u", n % 3, n=n, big="a") for n in range(BACKLOG_RECORDS_MIN)]


def test_the_newest_row_of_each_key_stays(
    target: Target, database: Database, fast_commits: list[bool]
) -> None:
    target.sink(*backlog(), options="--upsert")
    assert fast_commits == [True]
    newest = range(BACKLOG_RECORDS_MIN)[-3:]
    assert database.run("SELECT id, n FROM orders ORDER BY n") == [(n % 3, n) for n in newest]


def test_large_headers_fill_the_buffer(
    target: Target, fast_commits: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.upserts.builder.CHUNK_BYTES_MAX", 1)
    monkeypatch.setattr(postgres_table, "BACKLOG_RECORDS_MIN", 1)
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.output.BUFFER_BYTES", 10_000)
    record = change("c", 1, n=1, big="a")
    headers = dict(record.headers) | {"trace": "x" * 10_000}
    for _ in range(2):
        target.admin.produce(target.topic, [Record(record.value, key=record.key, headers=headers)])
    target.sink()
    assert fast_commits == [True, True]


def test_each_record_is_appended_once(
    target: Target, database: Database, fast_commits: list[bool]
) -> None:
    target.sink(*backlog())
    target.sink()
    assert fast_commits == [True]
    expected = [(n, n, "u") for n in range(BACKLOG_RECORDS_MIN)]
    assert database.run("SELECT _offset, n, _op FROM orders ORDER BY 1") == expected


@pytest.mark.parametrize("options", ["", "--upsert"])
def test_only_the_refused_row_is_a_bad_record(
    target: Target, database: Database, fast_commits: list[bool], options: str
) -> None:
    database.run("CREATE TABLE orders (n int CHECK (n >= 0))")
    refused = change("c", 7, n=-1, big=None)
    target.sink(*backlog(), refused, options=options, status=1 if options else 0)
    assert fast_commits == [False]
    assert database.run("SELECT _offset FROM orders_errors") == [(BACKLOG_RECORDS_MIN,)]
    assert database.value("SELECT count(*) FROM orders") == (3 if options else BACKLOG_RECORDS_MIN)


def test_a_column_that_was_narrowed_after_the_conversion_rounds_nothing(
    target: Target, database: Database, fast_commits: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    convert = PostgresTable._convert

    def narrowing(sink: PostgresTable, raw: object) -> object:
        database.run("ALTER TABLE orders ALTER n TYPE numeric(4, 1)")
        return convert(sink, raw)

    monkeypatch.setattr(PostgresTable, "_convert", narrowing)
    monkeypatch.setattr(postgres_table, "BACKLOG_RECORDS_MIN", 1)
    columns = {"id": "integer", "n": "numeric"}
    target.sink(*(change("c", 1, columns=columns, n=n) for n in ("1.5", "1.25")))
    assert fast_commits == [False]
    assert database.run("SELECT n FROM orders") == [(Decimal("1.5"),)]


def test_a_record_that_fails_only_on_the_way_back_is_a_bad_record(
    target: Target, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = ChangeParser._read_json

    def overflowing(parser: ChangeParser, found: object, data: bytes, header: bytes) -> None:
        if b"deep" in data:
            raise RecursionError
        read(parser, found, data, header)

    monkeypatch.setattr(ChangeParser, "_read_json", overflowing)
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.upserts.builder.CHUNK_BYTES_MAX", 1)
    monkeypatch.setattr(postgres_table, "BACKLOG_RECORDS_MIN", 1)
    target.admin.produce(target.topic, [change("c", 1, n=1, big="a")])
    target.admin.produce(target.topic, [change("c", 2, n=1, big="deep")])
    target.sink(change("d", 1))
    assert database.run("SELECT _offset FROM orders ORDER BY 1") == [(0,), (2,)]
    assert database.run("SELECT _offset FROM orders_errors") == [(1,)]


def test_a_trigger_sees_a_parent_before_its_child(
    target: Target, database: Database, fast_commits: list[bool]
) -> None:
    database.run(
        "CREATE TABLE orders (id int, n int, has_parent boolean)",
        "CREATE FUNCTION look() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN "
        "NEW.has_parent = EXISTS (SELECT FROM orders WHERE id = NEW.n); RETURN NEW; END$$",
        "CREATE TRIGGER look BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION look()",
    )
    parent, child = change("c", 7, n=None, big="a"), change("c", 8, n=7, big="a")
    target.sink(*backlog(), parent, child, change("u", 7, n=None, big="b"), options="--upsert")
    assert fast_commits == [True]
    assert database.value("SELECT has_parent FROM orders WHERE id = 8")


@pytest.mark.parametrize("options", ["", "--upsert"])
def test_a_trigger_that_discards_all_rows_is_reported(
    target: Target, database: Database, options: str
) -> None:
    database.run(
        "CREATE TABLE orders (id int, n int)",
        "CREATE FUNCTION pick() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN "
        "IF NEW.id = 0 THEN RETURN NEW; END IF; RETURN NULL; END$$",
        "CREATE TRIGGER pick BEFORE INSERT ON orders FOR EACH ROW EXECUTE FUNCTION pick()",
    )
    records = [change("c", key, n=1, big="a") for key in range(30)]
    assert "discards" not in target.sink(*records, options=options)
    assert "discards" in target.sink(*records[1:], options=options)


def odd_record(chance: random.Random, key: int) -> Record:
    wider = COLUMNS | {"more": "text"}
    return chance.choice(
        [
            change("d", key),
            tombstone(key),
            change("t"),
            change("u", key, n=1, big=UNCHANGED),
            change("u", key, n="many", big=None),
            change("u", key, columns=wider, n=1, big=None, more="b"),
        ]
    )


@pytest.mark.parametrize("seed", seeds(2, short=1, long=1))
@pytest.mark.parametrize("options", ["", "--upsert"])
def test_the_fast_path_gives_the_same_table(
    target: Target,
    database: Database,
    fast_commits: list[bool],
    monkeypatch: pytest.MonkeyPatch,
    options: str,
    seed: int,
) -> None:
    chance = random.Random(seed)
    for number in range(60):
        records = [change("u", chance.randrange(30), n=number, big="a") for _ in range(3)]
        if number > 5 and chance.random() < 0.2:
            records.insert(1, odd_record(chance, chance.randrange(30)))
        target.admin.produce(target.topic, records)
    # Each chunk has one batch, and each commit has a few chunks.
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.upserts.builder.CHUNK_BYTES_MAX", 1)
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.output.BATCHES_MAX", 3)

    def sink(table: str) -> int:
        where = ("--postgres", database.url, "--table", table, "--until-end")
        status, _, errors = outcome_of("sink", target.topic, *where, *options.split())
        assert bool(status) == ("differs from its source" in errors)  # A key's last record is bad.
        return status

    status = sink("expected")
    assert fast_commits == []
    monkeypatch.setattr(postgres_table, "BACKLOG_RECORDS_MIN", 1)
    assert sink("found") == status
    assert True in fast_commits
    query = "SELECT * FROM {} ORDER BY _offset"
    assert database.run(query.format("found")) == database.run(query.format("expected"))


def test_a_backlog_takes_the_fast_path_after_a_restart(
    target: Target, fast_commits: list[bool]
) -> None:
    target.sink(change("c", 1, n=1, big="a"))
    target.sink(*backlog())
    assert fast_commits == [True]
