"""`produce` reads a file as its name and its topic promise, and CSV keeps text as text."""

from __future__ import annotations

import csv
import gzip
import io
import json
import os
import sys
from collections.abc import Callable
from itertools import product
from pathlib import Path
from threading import Thread
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raftlog import Admin, ClientError, RecordFile
from raftlog.base.system.clocks import wall_ms
from raftlog.base.text.formulas import guarded
from raftlog.base.text.times import event_time_ms
from raftlog.clients.records.text.csv_output import CellGuard
from raftlog.clients.records.text.input import uncut
from raftlog.pipelines.tables.files import write_csv
from raftlog.testing import Cluster
from tests.in_process import run_here

NOON_MS = 1_769_860_800_000  # 2026-01-31T12:00:00Z
SCHEMA = {"type": "record", "name": "Order", "fields": [{"name": "id", "type": "int"}]}


class Sending:
    """Sends files to one topic."""

    def __init__(self, cluster: Cluster, topic: str) -> None:
        self.cluster = cluster
        self.topic = topic

    def __call__(self, name: str, text: str, *options: str, status: int = 0) -> str:
        data = text.encode()
        Path(name).write_bytes(gzip.compress(data) if name.endswith(".gz") else data)
        return run_here("produce", self.topic, "--file", name, *options, status=status)[1]

    @property
    def values(self) -> list[Any]:
        return [json.loads(each.value) for each in self.cluster.records(self.topic)]

    @property
    def times_ms(self) -> list[int]:
        return [each.timestamp for each in self.cluster.records(self.topic)]


@pytest.fixture
def send(
    cluster: Cluster,
    topic_with: Callable[..., str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Sending:
    monkeypatch.chdir(tmp_path)
    return Sending(cluster, topic_with())


@pytest.mark.parametrize(("name", "gap"), [("a.csv", ","), ("A.TSV", "\t"), ("a.csv.gz", ";")])
def test_the_name_says_csv(send: Sending, admin: Admin, name: str, gap: str) -> None:
    assert "columns" not in send(name, f"id{gap}name\n1{gap}Ann\n")
    admin.produce(send.topic, RecordFile(name))
    assert send.values == [{"id": "1", "name": "Ann"}] * 2


def test_lines_can_be_sent_as_they_are(send: Sending, admin: Admin) -> None:
    assert "no table, --encoding bytes" in send("a.csv", "a,b\n1,2,3\n", status=1)
    send("a.csv", "1\n2\n", "--encoding", "bytes")
    admin.produce(send.topic, RecordFile("a.csv", format="lines"))
    assert send.values == [1, 2, 1, 2]


@pytest.mark.parametrize(
    "text", ["A-1,Ann\nB-27,Bo\n", "a@b.de,Ann\nc@d.org,Bo\n", "Ann,Oslo\nBo,Oslo\n"]
)
def test_names_that_look_like_cells_are_shown(send: Sending, text: str) -> None:
    assert "if it is a record, name them with --columns" in send("a.csv", text)


@pytest.mark.parametrize(
    ("name", "text"), [("a.csv", "id,n\n1,a\n ,b\n"), ("a.jsonl", '{"id": 1}\n{"id": ""}\n')]
)
def test_an_empty_field_is_no_key(send: Sending, name: str, text: str) -> None:
    assert "is empty, so the record has no key" in send(name, text, "--key-field", "id", status=1)
    assert not send.values
    send(name, text, "--key-field", "id", "--rejects", "refused", status=1)
    assert len(send.values) == 1


@pytest.mark.parametrize("line", ['{"id": 2, "na', "// today", "```", '{"id": 2,}', '{"id": 2},'])
@pytest.mark.parametrize("form", ["{line}\n{good}\n", "{good}\n{line}\n"])
def test_json_lines_must_be_json(send: Sending, line: str, form: str) -> None:
    text = form.format(line=line, good='{"id": 1}') + '{"id": 3}\n'
    assert "--encoding bytes sends each line as it is" in send("a.ndjson", text, status=1)
    assert not send.values


def test_a_key_separator_cuts_no_json(send: Sending) -> None:
    errors = send("a.jsonl", '7:{"id":7}\n8:\n{"id":9}\n', "-K", ":", status=1)
    assert "line 3 has no JSON after the key separator" in errors
    send("a.jsonl", '{"id":9}\n', "--key-field", "id")
    send("a.jsonl", '7:{"id":7}\n', "-K", ":")
    assert send.values == [{"id": 9}, {"id": 7}]
    send("a.jsonl", "7:tea\n", "-K", ":", "--encoding", "bytes")


def test_blank_lines_in_json_are_skipped(send: Sending) -> None:
    send("a.jsonl", '\n{"id": 1}\n  \r\n[2]\n\n')
    assert send.values == [{"id": 1}, [2]]


def test_a_topic_with_a_schema_gets_no_plain_text(
    send: Sending, admin: Admin, topic_with: Callable[..., str]
) -> None:
    Path("order.avsc").write_text(json.dumps(SCHEMA))
    send("a.jsonl", "", "--registry", "local", "--schema", "order.avsc")
    assert "--registry local encodes" in send("a.jsonl", '{"id": 1}\n', status=1)
    assert "--registry none" in send("a.csv", "id\n1\n", "--types", "auto", status=1)
    with pytest.raises(ClientError, match='registry="local"'):
        admin.produce(send.topic, RecordFile("a.jsonl"))
    send("a.jsonl", '{"id": 1}\n', "--registry", "local")
    (encoded,) = send.cluster.records(send.topic)

    # A copy has its schema id, and shows it to a writer that knows no registry.
    dump = run_here("consume", send.topic, "--json")[0]
    run_here("produce", send.topic, "--json-lines", stdin=dump)
    copy = topic_with(encoded.value)
    assert "seem to have a schema" in run_here("produce", copy, stdin="{}\n", status=1)[1]

    send("a.jsonl", "2\n", "--registry", "none")
    admin.produce(send.topic, RecordFile("a.jsonl"), registry="none")
    values = [each.value for each in send.cluster.records(send.topic)]
    assert values == [encoded.value, encoded.value, b"2", b"2"]


def test_a_copy_keeps_its_schema_or_is_refused(
    send: Sending, admin: Admin, cluster: Cluster
) -> None:
    registry = ("--registry", "local")
    Path("order.avsc").write_text(json.dumps(SCHEMA))
    send("a.jsonl", '{"id": 1}\n', *registry, "--schema", "order.avsc")
    send("a.txt", "gone:\n", "-K", ":", "--tombstones")
    raw = run_here("consume", send.topic, "--json")[0]
    decoded = run_here("consume", send.topic, "--json", *registry)[0]
    copy = ("produce", "copy", "--json-lines")
    for line in decoded.splitlines():
        assert "--registry local encodes it again" in run_here(*copy, stdin=line, status=1)[1]
    assert "is encoded already" in run_here(*copy, *registry, stdin=raw, status=1)[1]
    Path("dump").write_text(decoded)
    cluster.create_topic("plain", partitions=1)
    with pytest.raises(ClientError, match='registry="local" encodes it again'):
        admin.produce("plain", RecordFile("dump", format="json-lines"))
    run_here(*copy, *registry, stdin=decoded)
    assert [each.value for each in cluster.records("copy")] == [
        each.value for each in cluster.records(send.topic)
    ]
    run_here("produce", "plain", "--json-lines", "--registry", "none", stdin=decoded)
    assert json.loads(cluster.records("plain")[0].value) == {"id": 1}


def test_binary_numbers_are_no_schema_ids(topic_with: Callable[..., str]) -> None:
    run_here("produce", topic_with((7).to_bytes(8)), stdin="text\n")


@pytest.mark.skipif(sys.platform != "linux", reason="other terminals take no more of a full line")
def test_a_line_that_the_terminal_has_cut_is_refused() -> None:
    keyboard, terminal = os.openpty()
    whole = b"x" * 4000 + b"\n"
    with open(keyboard, "wb", buffering=0) as typed, open(terminal, "rb") as source:
        lines = uncut(source, source)
        typed.write(whole)
        assert next(lines) == whole
        pasting = Thread(target=typed.write, args=[b"x" * 6000 + b"\nnext\n"])
        pasting.start()
        with pytest.raises(ClientError, match="--file"):
            next(lines)
        pasting.join()


@pytest.mark.parametrize("table", ["'a.csv'", "'*.csv'", "read_csv('a.csv', header = true)"])
def test_only_true_and_false_are_booleans(send: Sending, table: str) -> None:
    Path("a.csv").write_text("sex,land,is_new,is_paid\nF,NO,TRUE,yes\nF,NO,false,true\n")
    first, _ = run_here("sql", f"from {table}", "--json")[0].splitlines()
    assert json.loads(first) == {"sex": "F", "land": "NO", "is_new": True, "is_paid": "yes"}


def test_types_are_inferred_from_the_whole_file(send: Sending) -> None:
    columns = {  # The first cell, the last cell, and their values.
        "id": ("1", "2", 1, 2),
        "price": ("1", "2.5", 1.0, 2.5),
        "zip": ("12345", "01234", "12345", "01234"),
        "phone": ("+4930123", "+4940123", "+4930123", "+4940123"),
        "sex": ("F", "F", "F", "F"),
        "is new": ("true", "", True, None),
        "gap": ("7", "n/a", 7, None),
        "big": ("1", "9" * 25, 1, int("9" * 25)),
        "day": ("2026-01-31", "2026-02-01", "2026-01-31", "2026-02-01"),
        "unsure": ("1/2/2026", "3/4/2026", "1/2/2026", "3/4/2026"),
        "hex": ("0x1F", "0x20", "0x1F", "0x20"),
        "kept": ("1", "2", "1", "2"),
    }
    first, last, *values = zip(*columns.values(), strict=True)
    text = "".join(",".join(row) + "\n" for row in (columns, first, last))
    errors = send("a.csv", text, "--types", "auto,kept=string")
    assert "inferred types: id=long, price=double, zip=string, phone=string, sex=string" in errors
    assert send.values == [dict(zip(columns, row, strict=True)) for row in values]


def test_inferred_numbers_may_have_decimal_commas(send: Sending) -> None:
    send("a.csv", "n;price\n1;9,50\n2;1.234,5\n", "--types", "auto")
    assert "two meanings" in send("a.csv", "n;price\n3;1,234\n", "--types", "auto", status=1)
    send("a.csv", "n;price\n3;1.234\n", "--types", "auto", "--decimal-mark", "comma")
    assert [each["price"] for each in send.values] == [9.5, 1234.5, 1234]


@pytest.mark.parametrize(
    "text",
    ["2026-01-31T13:00+01:00", "31.01.2026 12:00Z", "1769860800", "1769860800.0004"]
    + [str(NOON_MS * factor) for factor in (1, 10**3, 10**6)],
)
def test_the_forms_of_a_time(text: str) -> None:
    assert event_time_ms(text) == NOON_MS


@pytest.mark.parametrize("text", ["", "7", "now", "1/2/2026", "1960-01-01", "20260131120000"])
def test_what_is_no_time_of_a_record(text: str) -> None:
    with pytest.raises(ValueError, match=text or "empty"):
        event_time_ms(text)


def test_a_field_is_the_time(send: Sending, admin: Admin) -> None:
    option = ("--timestamp-field", "a.at")
    send("a.csv", "id,a.at\n1,2026-01-31T12:00:00Z\n", *option, "--types", "auto")
    send("a.jsonl", '{"a": {"at": 1769860800.25}}\n', *option)
    admin.produce(send.topic, RecordFile("a.csv", timestamp_field="a.at"))
    pq.write_table(pa.table({"a.at": pa.array([NOON_MS], pa.timestamp("ms", "UTC"))}), "a.parquet")
    run_here("produce", send.topic, "--file", "a.parquet", *option)
    assert "line 3" in send("a.csv", "a.at\n1769860800\nsoon\n", *option, status=1)
    assert "the columns are at" in send("a.csv", "at\n1769860800\n", *option, status=1)
    assert send.times_ms == [NOON_MS, NOON_MS + 250, NOON_MS, NOON_MS]

    run_here("topics", "alter", send.topic, "-c", "message.timestamp.type=LogAppendTime")
    assert "CreateTime" in send("a.csv", "a.at\n1769860800\n", *option, status=1)


@pytest.mark.parametrize(("side", "hours"), [("after", 3), ("before", -3)])
def test_a_time_that_the_topic_refuses_is_found_first(
    send: Sending, cluster: Cluster, side: str, hours: int
) -> None:
    setting = f"message.timestamp.{side}.max.ms"
    send.topic = f"strict-{side}"
    cluster.create_topic(send.topic, config={setting: 3_600_000})
    now_ms = wall_ms()
    text = f"at\n{now_ms}\n{now_ms + hours * 3_600_000}\n"
    errors = send("a.csv", text, "--timestamp-field", "at", status=1)
    assert "line 3: " in errors
    assert f"{setting}=3600000" in errors
    assert send.times_ms == []
    errors = send("a.csv", text, "--timestamp-field", "at", "--rejects", "refused", status=1)
    assert setting in errors
    assert send.times_ms == [now_ms]


def test_a_table_gets_the_same_apostrophes_as_a_cell() -> None:
    texts = list(map("".join, product("a1-=; \t\n\"'\u00a0", repeat=4)))
    batch = pa.record_batch({"=name": texts})
    file = io.BytesIO()
    write_csv(file, batch.schema, [batch], CellGuard())
    rows = csv.reader(io.StringIO(file.getvalue().decode(), newline=""))
    assert [text for (text,) in rows] == list(map(guarded, ["=name", *texts]))


def test_exports_keep_text_as_text(send: Sending) -> None:
    send("a.jsonl", '{"text": "=1+1", "n": -1, "minus": "-2.5"}\n')
    query = f"select text, n, minus from {send.topic}"
    output, errors = run_here("sql", query, "--format", "csv")
    assert output.splitlines()[1] == '"\'=1+1",-1,"-2.5"'
    assert "into 1 cell" in errors
    assert run_here("sql", query, "--format", "csv", "--exact-text") == (
        output.replace("'", ""),
        "",
    )
    assert "into 1 cell" in run_here("consume", send.topic, "--output", "topic.csv")[1]
    run_here("sql", query, "--output", "query.csv")
    assert '"\'=1+1"' in Path("topic.csv").read_text()
    assert Path("query.csv").read_text() == output

    run_here("consume", send.topic, "--output", "exact.csv", "--exact-text")
    assert '"=1+1"' in Path("exact.csv").read_text()
    send("a.txt", "@SUM(1)\n")
    output, errors = run_here("consume", send.topic, "--format", "csv")
    assert ",'@SUM(1)," in output
    assert "into 1 cell" in errors
    assert ",@SUM(1)," in run_here("consume", send.topic, "--format", "csv", "--exact-text")[0]
