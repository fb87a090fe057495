"""The cases of `interfaces.py --options`: options that work on each record, and administration.

The records are flights. interfaces_cases.py describes the commands.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pyarrow.parquet

from benchmarks.interfaces_cases import Case, Side, lines_in, records_of_groups_in
from benchmarks.interfaces_data import FLIGHTS, MADE_TOPIC, TOPICS

DIVISOR: Final = 5
AVRO_DIVISOR: Final = 25
TYPES: Final = "dep_delay=long,arr_delay=long,distance=double,time_hour=timestamp"
FILE_QUERY: Final = "select {key}, count(*) as records, sum({number}) as total from '%s' group by 1"


def rows_of_csv_in(output: Path) -> int:
    return lines_in(output) - 1


def indented_objects_in(output: Path) -> int:
    return output.read_bytes().count(b"\n}\n")


def rows_of_saved(suffix: str) -> Callable[[Path], int]:
    def rows_in(output: Path) -> int:
        path = output.with_name(f"saved.{suffix}")
        return (
            rows_of_csv_in(path)
            if suffix == "csv"
            else pyarrow.parquet.read_metadata(path).num_rows
        )

    return rows_in


def made_topics_in(output: Path) -> int:
    return len(set(re.findall(rf"{MADE_TOPIC}\w+", output.read_text(encoding="utf-8"))))


def of_flights(name: str, ours: Side, script: Side, *, selects: bool = False) -> Case:
    return Case(name, ours, script, shapes=(FLIGHTS,), divisor=DIVISOR, selects=selects)


def produce(name: str, options: str, script: str, *, selects: bool = False) -> Case:
    program, arguments = script.split(maxsplit=1)
    ours = Side(f"raftlog produce {{target}} {options}")
    plain = Side(f"{program} {{target}} {arguments}")
    return of_flights(f"produce {name}", ours, plain, selects=selects)


def consume(
    name: str,
    arguments: str,
    script: str,
    moved: Callable[[Path], int] = lines_in,
    *,
    selects: bool = False,
) -> Case:
    ours = Side(f"raftlog consume {arguments}", moved)
    return of_flights(f"consume {name}", ours, Side(script, moved), selects=selects)


def saving(suffix: str) -> Case:
    path = f"{{saved}}.{suffix}"
    arguments = f"{{source}} --output {path}"
    return consume(
        f"--output {suffix}", arguments, f"save {{source}} {path}", rows_of_saved(suffix)
    )


def query_of_file(name: str, path: str) -> Case:
    query = FILE_QUERY % path
    ours = Side(f'raftlog sql "{query}" --format json', records_of_groups_in)
    script = Side(f"sum_file_by_key {path} {{key}} {{number}}", records_of_groups_in)
    return of_flights(f"sql, {name} file", ours, script)


OPTION_CASES: Final = (
    produce("--types auto", "--types auto --file {csv}", "produce_inferred {csv}"),
    produce("--types", f"--types {TYPES} --file {{csv}}", f"produce_typed {{csv}} {TYPES}"),
    produce(
        "--timestamp-field",
        "--timestamp-field time_hour --file {lines}",
        "produce_with_times {lines} time_hour",
    ),
    produce("--key-separator", "--key-separator = --file {pairs}", "produce_pairs {pairs}"),
    produce(
        "--tombstones", "--key-separator = --tombstones --file {pairs}", "produce_pairs {pairs}"
    ),
    produce("--header", "--header a=b --file {lines}", "produce_with_header {lines} a b"),
    produce("--rejects", "--rejects {saved}.txt --file {lines}", "produce_lines {lines}"),
    produce("--skip", "--skip 10 --file {lines}", "produce_rest {lines} 10", selects=True),
    produce("--rate", "--rate 1e9 --file {lines}", "produce_lines {lines}"),
    produce("--compression", "--compression zstd --file {lines}", "produce_packed {lines} zstd"),
    produce("--encoding", "--encoding latin-1 --file {lines}", "produce_text {lines} latin-1"),
    produce(
        "--transaction-size",
        "--transactional-id {group} --transaction-size 10000 --file {lines}",
        "produce_transactions {lines} {group} 10000",
        selects=True,  # The markers of the transactions have offsets, too.
    ),
    produce("--file parquet", "--file {parquet}", "produce_table {parquet}"),
    consume("--key", "{keyed} --key UA", "print_with_key {keyed} UA", selects=True),
    consume(
        "--grep", "{source} --grep N[0-9]+AA", "print_matching {source} N[0-9]+AA", selects=True
    ),
    consume("--from", "{source} --from -1d", "print_since {source} 86400"),
    consume("--tail", "{source} --tail 1000", "print_values {source} 1000", selects=True),
    consume("--format", r"{keyed} --format '%D %o %k %v\n'", "print_fields {keyed}"),
    consume("--format csv", "{keyed} --format csv", "print_csv {keyed}", rows_of_csv_in),
    consume("--pretty", "{source} --pretty", "print_indented {source}", indented_objects_in),
    consume("--group", "{source} --group {group}", "print_in_group {source} {group} {count}"),
    consume(
        "--share-group",
        "{source} --share-group {group} --count {count}",
        "print_in_group {source} {group} {count}",
    ),
    saving("parquet"),
    saving("csv"),
    query_of_file("JSON", "{jsonl}"),
    query_of_file("CSV", "{csv}"),
    # These come after the other records, because `produce` reads the schemas that a cluster has.
    produce(
        "--registry",
        "--registry local --schema {avsc} --file {lines}",
        "produce_avro {lines} {avsc}",
    )._replace(divisor=AVRO_DIVISOR),
    consume("--registry", "{encoded} --registry local", "print_avro {encoded} {avsc}")._replace(
        divisor=AVRO_DIVISOR
    ),
    Case(
        "apply",
        Side("raftlog apply {wanted}", made_topics_in),
        Side("create_topics {wanted}", made_topics_in),
        shapes=(TOPICS,),
    ),
    Case(
        "apply --check",
        Side("raftlog apply {applied} --check", lines_in),
        Side("compare_topics {applied}", lines_in),
        shapes=(TOPICS,),
        selects=True,
    ),
    Case(
        "apply --export",
        Side("raftlog apply --export", made_topics_in, needs="{applied}"),
        Side("export_topics", made_topics_in, needs="{applied}"),
        shapes=(TOPICS,),
    ),
    Case(
        "cluster can-stop",
        # The answer for the only node is no.
        Side("raftlog cluster can-stop 1 --json", made_topics_in, needs="{applied}", status=1),
        Side("print_led_alone 1", made_topics_in, needs="{applied}"),
        shapes=(TOPICS,),
    ),
)
