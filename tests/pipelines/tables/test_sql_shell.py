"""`raftlog sql` as a shell and with scripts, and what it adds to DuckDB's SQL."""

from __future__ import annotations

import gzip
import json
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftlog import Admin, Record
from raftlog.pipelines.tables.sql.completion import Completer
from raftlog.pipelines.tables.sql.text import split_statements
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.tables.test_commands import rows_of, run
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("orders")]


@pytest.fixture(scope="module")
def orders(cluster: Cluster, admin: Admin) -> None:
    cluster.create_topic("orders")
    cluster.create_topic("shop.cities")
    headers = [[("source", b"old"), ("source", b"web"), ("it's", b"\xff")], []]
    records = [
        Record('{"city": "Oslo", "quantity": 2}', key=(-2).to_bytes(8, signed=True), headers=each)
        for each in headers
    ]
    admin.produce("orders", records)


def test_show_tables_lists_the_topics() -> None:
    assert rows_of("SHOW /* all */ TABLES;") == [{"name": "orders"}, {"name": "shop.cities"}]
    assert rows_of("select count(*) n from query_table('orders')") == [{"n": 2}]
    assert (
        "must be named in the query itself" in run("sql", "from query('from orders')", status=2)[1]
    )


def test_a_header_is_found_by_its_name() -> None:
    query = (
        """select 'é' e, _headers['source'], o."_headers" ['it''s'] raw, """
        "'_headers[''a'']' as t from orders o order by _offset"
    )
    assert [list(row.items())[1:] for row in rows_of(query)] == [
        [("_headers['source']", source), ("raw", raw), ("t", "_headers['a']")]
        for source, raw in (("web", "\\xFF"), (None, None))
    ]
    assert rows_of(
        "select count(*) n from orders where _headers['source'] like 'w%' group by "
        "_headers['source']"
    ) == [{"n": 1}]
    earlier = (
        "select _headers[1]['key'] a, _headers['3'].key b, "
        "len(_headers) c from orders where _offset = 0"
    )
    assert rows_of(earlier) == [{"a": "source", "b": "it's", "c": 3}]
    assert rows_of("select _headers['a'] a from (select map {'a': 1} as _headers)") == [{"a": 1}]


def test_the_advice_of_the_manual_and_of_errors_works() -> None:
    assert rows_of("select distinct _key::bit::bigint k from orders") == [{"k": -2}]
    assert "--sample" not in run("sql", "select coupon from orders", status=2)[1]


@pytest.mark.parametrize(
    "content",
    [
        b"city, tax\nOslo, 1.5\nBern, 2\n",
        b"city,tax\r\nOslo,1.5\nBern,2\r\n",
        b"city;tax\nOslo;1.5\n   \nBern;2\n",
        b"Taxes of 2026\n\ncity,tax\nOslo,1.5\nBern,2\n",
        pytest.param(b",city,tax\n0,Oslo,1.5\n1,Bern,2\n", marks=pytest.mark.soak),
        pytest.param("city\ttax\nOslo\t1.5\nBern\t2\n".encode("utf-16"), marks=pytest.mark.soak),
        pytest.param(gzip.compress(b"city,tax\nOslo,1.5\n", mtime=0), marks=pytest.mark.soak),
    ],
    ids=range(7),
)
def test_a_csv_file_is_parsed_as_by_produce(content: bytes, tmp_path: Path) -> None:
    (path := tmp_path / "täxes.csv").write_bytes(content)
    assert rows_of(
        f"select sum(quantity * täxes.tax) total from orders join '{path}' using (city)"
    ) == [{"total": 6}]
    assert [row["column_type"] for row in rows_of(f'describe "{path}"')][-2:] == [
        "VARCHAR",
        "DOUBLE",
    ]


def test_a_csv_file_that_produce_may_misread_is_left_to_duckdb(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("numbers.csv").write_text("1,2\n3,4\n")
    Path("names.csv").write_text("a,b\n")
    printed, warned = run("sql", "select sum(column1) n from numbers.csv as t", "--json")
    assert json.loads(printed) == {"n": 6}
    assert "parsed by DuckDB" in warned
    Path("years.csv").write_text("city,2026\nOslo,4\n")
    assert rows_of('select "2026" n from years.csv') == [{"n": 4}]
    Path("ragged.csv").write_text("a,b\n1,2,3\n")
    refusal = run_here("sql", "from ragged.csv", status=2)[1]
    assert "ragged.csv: line 2" in refusal
    assert "read_csv('ragged.csv')" in refusal
    assert rows_of("from read_csv('ragged.csv')")
    assert rows_of("select count(t.b) n from names.csv t") == [{"n": 0}]


def test_statements_come_from_a_file_or_the_input(tmp_path: Path) -> None:
    script = "-- first; of two\nselect ';' a;;\nselect count(*) b from orders /* ; */\n"
    (path := tmp_path / "report.sql").write_text(script, encoding="utf-16")
    expected = '{"a": ";"}\n{"b": 1}\n'
    assert run("sql", "--file", path, "--json", "--latest", "orders")[0] == expected
    assert run_here("sql", "--json", "--latest", "orders", stdin=script)[0] == expected
    printed, errors = run_here(
        "sql", "-", "--format", "csv", stdin="select 1 a; from nothing; select 2 b;", status=2
    )
    assert printed == '"a"\n1\n'
    assert "statement 2 of 3" in errors
    assert "has no query" in run_here("sql", stdin="-- nothing\n", status=2)[1]
    assert (
        "exactly one query"
        in run("sql", "--file", path, "--output", tmp_path / "a.csv", status=2)[1]
    )
    assert split_statements("select 1; select 'a;\n") == (["select 1"], " select 'a;\n")


def test_a_script_in_place_of_the_query_names_the_option(tmp_path: Path) -> None:
    (tmp_path / "report.sql").write_text("select 1", encoding="utf-8")
    assert "raftlog sql --file" in run("sql", tmp_path / "report.sql", status=2)[1]


@pytest.mark.parametrize(
    ("option", "problem"),
    [
        ("--latest=order", "no such topic"),
        ("--types=city=txt", "txt"),
        ("--types=orders:city=txt", "txt"),
        ("--types=order:city=string", "does not exist"),
        ("--types=missing.avsc", "missing.avsc"),
    ],
)
def test_the_shell_does_not_start_with_a_wrong_option(
    option: str, problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = []
    monkeypatch.setattr("raftlog_cli.commands.records.sql.is_typed", lambda: True)
    monkeypatch.setattr(
        "raftlog_cli.commands.records.sql_shell.Shell.run", lambda shell: started.append(shell)
    )
    assert problem in run("sql", option, status=1 if option.endswith(".avsc") else 2)[1]
    assert not started
    run("sql", "--latest=ORDERS", "--types=orders:city=string", "--types=quantity=double")
    assert started


def test_topics_and_columns_are_completed() -> None:
    completer = Completer(
        lambda: ["orders", "shop.cities", "shoes"],
        lambda topic: ["quantity", "unit price"] if topic == "orders" else ["land"],
    )
    assert completer.matches("or", before="select * from ", after="") == ["orders"]
    assert completer.matches("sh", before="from orders join ", after="") == [
        '"shoes"',
        '"shop.cities"',
    ]
    assert completer.matches('"shop.', before="from ", after="") == ['"shop.cities"']
    assert completer.matches("o.Q", before="select ", after=" from orders o") == ["o.quantity"]
    assert completer.matches("un", before="from orders where ", after="") == ['"unit price"']
    assert completer.matches("la", before="select ", after="") == []
    completer.note('describe "shop.cities"')
    assert completer.matches("la", before="select ", after="") == ["land"]


class Terminal:
    """The shell in a pseudo-terminal."""

    def __init__(self, folder: Path) -> None:
        self._ours, theirs = os.openpty()
        environment = {
            **os.environ,
            "TERM": "dumb",
            "XDG_CONFIG_HOME": str(folder),
            "INPUTRC": os.devnull,
        }
        command = [sys.executable, "-m", "raftlog_cli", "sql", "--json", "--timeout", "30"]
        self.process = subprocess.Popen(
            command, stdin=theirs, stdout=theirs, stderr=theirs, env=environment
        )
        os.close(theirs)

    def answer(self, typed: str, *, until: str = "\nsql> ") -> str:
        os.write(self._ours, typed.encode())
        shown = b""
        while until.encode() not in shown:
            assert select.select([self._ours], [], [], WAIT_S)[0], shown
            shown += os.read(self._ours, 4096)
        return shown.decode()

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._ours)


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    (tmp_path / "raftlog").mkdir()
    (tmp_path / "raftlog" / "sql_history").write_text("select 41 + 1 as earlier;\n")
    yield (started := Terminal(tmp_path))
    started.close()


@pytest.mark.skipif(sys.platform != "linux", reason="it needs GNU readline")
def test_the_shell_completes_remembers_and_outlives_errors(
    terminal: Terminal, tmp_path: Path
) -> None:
    assert "SHOW TABLES" in terminal.answer("")
    assert '{"earlier": 42}' in terminal.answer("\x10\n")  # Ctrl-P is the same as the arrow up.
    terminal.answer("from ord\t\n", until="...> ")
    assert '{"quantity": 2}' in terminal.answer("select distinct quan\t;\n")
    assert '{"name": "orders"}' in terminal.answer(".tables\n")
    assert ".schema is no command" in terminal.answer(".schema orders\n")
    assert "does not exist" in terminal.answer("from nothing;\n")
    terminal.answer(
        "select 1 as started; select sum(range) from range(1000000000000);\n",
        until='{"started": 1}',
    )
    terminal.process.send_signal(signal.SIGINT)
    terminal.answer("", until="sql> ")
    assert '{"n": 2}' in terminal.answer("select count(*) n from orders;\n")
    terminal.answer("exit\n", until="exit")
    assert terminal.process.wait(WAIT_S) == 0
    assert "from orders" in (tmp_path / "raftlog" / "sql_history").read_text()
