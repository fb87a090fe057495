"""The cases of interfaces.py: each job as a user of raftlog does it, and without raftlog.

A command starts with `raftlog`, `kcat` or the name of a function in interfaces_programs.py. It can
have these placeholders:

    {lines}, {records}, {csv}, {parquet}   a file with the rows
    {jsonl}, {pairs}, {avsc}               the lines as .jsonl, as KEY=VALUE, and their Avro schema
    {saved}                                the name of a new file, without its suffix
    {source}, {keyed}, {encoded}           a topic with the rows: plain, with keys, or in Avro
    {wanted}, {applied}                    a file for `apply`, whose topics are missing, or exist
    {target}                               an empty topic
    {other}                                another topic, with one record
    {count}, {key}, {number}, {limit}      the number of rows, two of their fields, and a value
    {group}, {port}, {servers}             a new group, the port of the server, and the node
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.interfaces_data import FLIGHTS, NARROW, WIDE, Shape

ALL_SHAPES: Final = (NARROW, WIDE, FLIGHTS)
USUAL_SHAPES: Final = (NARROW, FLIGHTS)


def lines_in(output: Path) -> int:
    with output.open("rb") as file:
        return sum(1 for _ in file)


def number_in(output: Path) -> int:
    return int(output.read_bytes())


def elements_in(output: Path) -> int:
    return len(json.loads(output.read_bytes()))


def records_of_groups_in(output: Path) -> int:
    return sum(json.loads(line)["records"] for line in output.read_bytes().splitlines())


def rows_of_page_in(output: Path) -> int:
    return output.read_bytes().count(b'<tr id="r')


class Side(NamedTuple):
    """One way to do a job. Only `command` is timed.

    `moved` finds the number of records in its output. Without it, those in {target} are counted.
    A `server` is started first, with `--port`, and gets `warm_up`. The CPU time and the memory are
    then those of the server. `needs` has placeholders that the command does not name, and `status`
    is its exit status.
    """

    command: str
    moved: Callable[[Path], int] | None = None
    server: str | None = None
    warm_up: str | None = None
    needs: str = ""
    status: int = 0


class Case(NamedTuple):
    """A job. It runs with many records of each of its `shapes`, and those of CASES also with one.

    A slow job has a `divisor`, so that it gets fewer records. A job that `selects` moves only some.
    """

    name: str
    ours: Side
    script: Side
    kcat: Side | None = None
    shapes: tuple[Shape, ...] = (NARROW,)
    divisor: int = 1
    selects: bool = False


def http_case(name: str, length: int, divisor: int, shapes: tuple[Shape, ...]) -> Case:
    command = f"post {{port}} /topics/{{target}} {{lines}} {length}"
    return Case(
        name,
        Side(command, server="raftlog http {target}"),
        Side(command, server="serve_http {target}"),
        shapes=shapes,
        divisor=divisor,
    )


def console(address: str, moved: Callable[[Path], int]) -> Side:
    return Side(
        f"get {{port}} /topics/{{source}}{address}",
        moved,
        server="raftlog console --no-open",
        warm_up=f"get {{port}} /topics/{{other}}{address}",
    )


KCAT_PRODUCE: Final = "kcat -b {servers} -P -X enable.idempotence=true -t {target}"
# With a full queue, kcat would pause for a second. Its librdkafka may be too old to shorten that.
KCAT_CONSUME: Final = (
    "kcat -b {servers} -C -e -q -t {source} -X fetch.wait.max.ms=10 "
    "-X queued.min.messages=10000000 -X queued.max.messages.kbytes=2000000"
)
QUERY: Final = "select {key}, count(*) as records, sum({number}) as total from {source} group by 1"

CASES: Final = (
    Case(
        "produce --file",
        Side("raftlog produce {target} --file {lines}"),
        Side("produce_lines {target} {lines}"),
        Side(f"{KCAT_PRODUCE} -l {{lines}}"),
        shapes=ALL_SHAPES,
    ),
    Case(
        "produce --key-field",
        Side("raftlog produce {target} --key-field {key} --file {lines}"),
        Side("produce_by_key {target} {lines} {key}"),
        shapes=ALL_SHAPES,
    ),
    Case(
        "produce --json-lines",
        Side("raftlog produce {target} --json-lines --file {records}"),
        Side("produce_json_lines {target} {records}"),
    ),
    Case(
        "produce --csv",
        Side("raftlog produce {target} --csv --file {csv}"),
        Side("produce_csv {target} {csv}"),
        shapes=USUAL_SHAPES,
    ),
    Case(
        "consume",
        Side("raftlog consume {source}", lines_in),
        Side("print_values {source}", lines_in),
        Side(KCAT_CONSUME, lines_in),
        shapes=ALL_SHAPES,
    ),
    Case(
        "consume --json",
        Side("raftlog consume {source} --json", lines_in),
        Side("print_json {source}", lines_in),
        Side(f"{KCAT_CONSUME} -J", lines_in),
    ),
    Case(
        "consume --where",
        Side("raftlog consume {source} --where {number}>{limit}", lines_in),
        Side("print_above {source} {number} {limit}", lines_in),
        shapes=ALL_SHAPES,
        selects=True,
    ),
    Case(
        "topics list",
        Side("raftlog topics list --json", elements_in),
        Side("list_topics", elements_in),
        shapes=(),
        selects=True,
    ),
    Case(
        "sql",
        Side(f"raftlog sql '{QUERY}' --format json", records_of_groups_in),
        Side("sum_by_key {source} {key} {number}", records_of_groups_in),
        shapes=ALL_SHAPES,
    ),
    Case(
        "Admin.produce",
        Side("admin_produce {target} {lines}"),
        Side("produce_lines {target} {lines}"),
        shapes=(NARROW, WIDE),
    ),
    Case(
        "Admin.consume",
        Side("admin_consume {source}", number_in),
        Side("count_values {source}", number_in),
        shapes=(NARROW, WIDE),
    ),
    Case(
        "raftlog.read",
        Side("raftlog_read {source}", number_in),
        Side("read_to_arrow {source}", number_in),
        shapes=ALL_SHAPES,
    ),
    Case(
        "raftlog.write",
        Side("raftlog_write {target} {parquet}"),
        Side("produce_table {target} {parquet}"),
        shapes=ALL_SHAPES,
    ),
    Case(
        "raftlog.work",
        Side("raftlog_work {source} {group} {count}", number_in),
        Side("commit_each {source} {group} {count}", number_in),
        divisor=200,
    ),
    http_case("http, single", length=1, divisor=200, shapes=(NARROW,)),
    http_case("http, bulk", length=500, divisor=1, shapes=USUAL_SHAPES),
    Case(
        "console, records page",
        console("", rows_of_page_in),
        Side("print_values {source} 50", lines_in),
        shapes=(NARROW, WIDE),
        selects=True,
    ),
    Case(
        "console, export",
        console("/export.jsonl", lines_in),
        Side("print_json {source}", lines_in),
        shapes=USUAL_SHAPES,
    ),
)
