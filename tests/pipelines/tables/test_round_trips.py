"""Arbitrary text goes through each export, and each reader gets it back unchanged."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
from raftlog_cli.main import run
from starlette.testclient import TestClient

import raftlog
from raftlog import Admin, Record, RecordFile
from raftlog.clients.connection.session import Session
from raftlog.ops.console.queries import Limits
from raftlog.ops.console.server import make_app
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.seeds import seeds

PIECES = (
    *"'''\"\"=+-@;,|\t\r\n \\a1.é\u00a0\u2028\ufeff\x0b\x1a\x85😀",
    *("\r\n", "\r\r\n", "+4930123", "=SUM(A1)", "null", "sep=;"),
)
ROWS = 150
NAME = "@text"  # A column's name is guarded too.

type Rows = list[tuple[str, str]]


def rows_for(seed: int) -> Rows:
    random = Random(seed)

    def text() -> str:
        return "".join(random.choices(PIECES, k=random.randint(1, 6)))

    return [("a", "b"), ("+4930123", "@anna"), (" ", " "), *((text(), text()) for _ in range(ROWS))]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def pipe(name: str, *arguments: str) -> None:
    """Write the output of a command to a file, without translating the ends of its lines."""
    with open(name, "w", encoding="utf-8") as file, pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdout", file)
        assert run(list(arguments)) == 0


def export_all(cluster: Cluster, topic: str) -> None:
    """Write the files `table-…` with the fields as columns, and `records-…` with whole records."""
    query = f'select "{NAME}", other from "{topic}"'
    for suffix in ("csv", "parquet"):
        run_here("consume", topic, "--output", f"table-consume.{suffix}")
        run_here("sql", query, "--output", f"table-sql.{suffix}")
    pipe("table-pipe.csv", "sql", query, "--format", "csv")
    pipe("table-pipe.jsonl", "sql", query, "--format", "json")
    pipe("table-values.jsonl", "consume", topic)
    pipe("records-pipe.csv", "consume", topic, "--format", "csv")
    pipe("records-pipe.jsonl", "consume", topic, "--json")

    app = make_app(Session(cluster.bootstrap_servers, timeout_s=60))
    app.state.queries.limits = Limits(time_s=300)
    with TestClient(app, base_url="http://localhost") as browser:
        downloads: dict[str, tuple[str, dict[str, Any]]] = {
            "records-console.csv": (f"/topics/{topic}/export.csv", {}),
            "records-console.jsonl": (f"/topics/{topic}/export.jsonl", {}),
            "table-columns.csv": (f"/topics/{topic}/columns.csv", {"column": [NAME, "other"]}),
            "table-console.csv": ("/sql/result.csv", {"query": query}),
        }
        for name, (address, options) in downloads.items():
            response = browser.get(address, params=options).raise_for_status()
            Path(name).write_bytes(response.content)
    assert response.headers["Content-Disposition"].endswith('-guarded.csv"')


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(20, short=0, long=1))
def test_each_export_is_read_back_unchanged(
    cluster: Cluster, admin: Admin, topic_with: Callable[..., str], seed: int
) -> None:
    rows = rows_for(seed)
    topic = topic_with()
    values = [json.dumps({NAME: text, "other": other}).encode() for text, other in rows]
    admin.produce(
        topic,
        [Record(value, key=text.encode()) for value, (text, _) in zip(values, rows, strict=True)],
    )
    export_all(cluster, topic)

    def row_of(fields: dict[str, str]) -> tuple[str, str]:
        if NAME in fields:
            return fields[NAME], fields["other"]
        return fields["key"], json.loads(fields["value"])["other"]

    def sent(send: Callable[[str], object]) -> Rows:
        copy = topic_with()
        send(copy)
        return [row_of(json.loads(each.value)) for each in cluster.records(copy)]

    def queried(table: str) -> Rows:
        output, _ = run_here("sql", f"from {table}", "--format", "json")
        return [row_of(json.loads(line)) for line in output.split("\n")[:-1]]

    for name in sorted(each.name for each in Path().iterdir()):
        assert sent(lambda copy: run_here("produce", copy, "--file", name)) == rows, name  # noqa: B023
        assert queried(f"'{name}'") == rows, name
        if name.endswith(".csv"):
            assert sent(lambda copy: admin.produce(copy, RecordFile(name))) == rows, name  # noqa: B023
    for table in ("'table-sq*.csv'", "read_csv('table-sql.csv', all_varchar = true)"):
        assert queried(table) == rows, table
    frame = raftlog.read(topic).read_all().select([NAME, "other"])
    assert list(map(row_of, frame.to_pylist())) == rows
    assert sent(lambda copy: raftlog.write(copy, frame)) == rows


def test_the_guarded_cells_are_counted_both_ways(topic_with: Callable[..., str]) -> None:
    query = "select '=1' a, '''=1' b, '+49' c, '''tis' d"
    assert "into 2 cells" in run_here("sql", query, "--output", "a.csv")[1]
    assert "from 2 cells" in run_here("produce", topic_with(), "--file", "a.csv")[1]
    assert "read 1 cell without" in run_here("sql", query, "--format", "csv", "--exact-text")[1]


def test_a_refused_row_keeps_its_guards(topic_with: Callable[..., str]) -> None:
    Path("a.csv").write_text("id,'=b\n,''=1\n1,'=2,3\n")
    options = ("--file", "a.csv", "--key-field", "id", "--rejects", "refused.csv")
    run_here("produce", topic_with(), *options, status=1)
    assert Path("refused.csv").read_text() == Path("a.csv").read_text()
