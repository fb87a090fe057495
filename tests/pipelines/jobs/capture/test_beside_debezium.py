"""Debezium and a capture read the same changes. The manual must list each difference."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from clusters import debezium
from raftlog_cli.commands.docs import read_page

from raftlog import Admin
from raftlog.clients.children.processes import kill_processes, start_process
from raftlog.testing import Cluster
from tests.manual_pages import blocks
from tests.waiting import PATIENT, eventually

from .captures import Pipeline, read_messages
from .test_capture import EVERY_TYPE

pytestmark = pytest.mark.failover

PAGE = read_page("capture-reference")
SECTION = PAGE.partition("\n## Differences from Debezium\n")[2].partition("\n### ")[0]
PARTITION_COUNT = 3
ABSENT = "absent"
TABLES = (
    EVERY_TYPE,
    "CREATE TABLE notes (id int PRIMARY KEY, n int NOT NULL, body text, blob bytea, ints int[], "
    "texts text[], doc jsonb)",
    *(
        f"ALTER TABLE notes ALTER {column} SET STORAGE EXTERNAL"
        for column in ("body", "blob", "ints", "texts", "doc")
    ),
    'CREATE TABLE "odd name" (word text, day date, n int, PRIMARY KEY (word, day))',
    'ALTER TABLE "odd name" REPLICA IDENTITY FULL',
    "CREATE TABLE swapped (a int, b int, PRIMARY KEY (b, a))",
    "CREATE TABLE keyless (n int); ALTER TABLE keyless REPLICA IDENTITY FULL",
    "CREATE TABLE last (id int PRIMARY KEY)",
)
CHANGES = (
    "UPDATE every_type SET id = id",
    "INSERT INTO notes SELECT 1, 1, repeat('x', 3000), repeat('x', 3000)::bytea, "
    "array_fill(1, ARRAY[900]), array_fill('a'::text, ARRAY[900]), "
    "(SELECT jsonb_agg(md5(n::text)) FROM generate_series(1, 200) AS n)",
    "UPDATE notes SET n = 2",
    "UPDATE notes SET id = 2",
    "DELETE FROM notes",
    "TRUNCATE notes",
    """INSERT INTO "odd name" SELECT word, '2026-02-01', 0
        FROM unnest(ARRAY['a', 'b', 'é', '😀', E'\\x1f', E'\\n', '"/\\', '']) AS word""",
    'UPDATE "odd name" SET n = 1',
    """UPDATE "odd name" SET word = 'c' WHERE word = 'a'""",
    'DELETE FROM "odd name"',
    "INSERT INTO swapped SELECT n, -n FROM generate_series(1, 9) AS n",
    "INSERT INTO keyless VALUES (1); UPDATE keyless SET n = 2; DELETE FROM keyless",
    "INSERT INTO last VALUES (1)",
)


def cells(column: str, *ids: int) -> set[str]:
    return {f"every_type {each} after.{column}" for each in ids}


# The first cell of each row in the manual's table, and the differences that it describes.
LISTED = {
    "topics": {"topic _definitions"},
    "headers": {
        "header raftlog.columns",
        "header __debezium.context.connectorLogicalName",
        "header __debezium.context.connectorName",
        "header __debezium.context.runId",
        "header __debezium.context.taskId",
    },
    "`source.version`": {"source.version"},
    "`source.snapshot`": {"source.snapshot"},
    "`source.sequence`": {"source.sequence"},
    "`source.txId` and `source.lsn` in a snapshot": {"snapshot source.txId", "snapshot source.lsn"},
    "TRUNCATE": {"key of a truncation"},
    "a table without a key": {"tombstone without a key"},
    "`before` of a DELETE": {"notes before.n"},
    "`timetz`": cells("a_timetz", 1, 3, 5),
    "the time `24:00:00`": cells("a_time", 3),
    "an infinite `date` or `timestamp`": cells("a_date", 3, 4) | cells("a_timestamp", 3, 4),
    "`bit`, `varbit`": cells("a_bit", 1) | cells("a_bits", 1) | cells("a_varbit", 1),
    "`point`, `box`": cells("a_point", 1) | cells("a_box", 1) | cells("boxes", 1),
    "`hstore`": cells("a_hstore", 1),
    "an array with several dimensions": cells("ints", 3) | cells("texts", 4),
    "an array whose first index is not 1": cells("ints", 4),
    "NaN in an array of `numeric`": cells("decimals", 3),
    "composites, multiranges, `pg_lsn`, arrays of domains": {
        f"every_type after.{column}" for column in ("a_pair", "a_multirange", "a_lsn", "positives")
    },
}


def test_the_manual_has_the_profile_and_the_differences() -> None:
    ((_, profile),) = blocks(SECTION)
    assert dict(line.split("=") for line in profile.splitlines()) == debezium.PROFILE
    assert re.findall(r"(?m)^\| (.+?) \|", SECTION)[1:] == list(LISTED)


def fields_of(message: Any) -> dict[str, str]:
    """Return all parts of a record by their paths. Parsing evens out `1e21` and `1.0E21`."""
    has_own_partition = message.key() not in (None, b"{}")
    fields: dict[str, Any] = {"partition": message.partition()} if has_own_partition else {}
    fields |= {f"header {name}": value.decode() for name, value in message.headers() or ()}
    for name, value in json.loads(message.value() or '{"tombstone": true}').items():
        if isinstance(value, dict):
            fields |= {f"{name}.{inner}": each for inner, each in value.items()}
        else:
            fields[name] = value
    return {path: json.dumps(value) for path, value in fields.items()}


def records_of(servers: str, topic: str) -> dict[bytes | None, list[dict[str, str]]]:
    records = defaultdict(list)
    for message in read_messages(servers, topic):
        records[message.key()].append(fields_of(message))
    return records


def differences(table: str, ours: dict[str, str], theirs: dict[str, str]) -> Iterator[str]:
    is_snapshot = ours.get("op") == '"r"'
    for path in {*ours, *theirs}:
        values = (ours.get(path, ABSENT), theirs.get(path, ABSENT))
        is_own_time = path.startswith(("ts_", "source.ts_") if is_snapshot else "ts_")
        if is_own_time and all(map(str.isdigit, values)):
            values = tuple(str(len(each)) for each in values)  # That compares the units.
        if values[0] == values[1]:
            continue
        if not path.startswith(("before", "after", "partition")):
            is_position = is_snapshot and path in ("source.lsn", "source.txId")
            yield "snapshot " * is_position + path
        elif table == "every_type" and values[1] != ABSENT:
            yield f"{table} {ours['after.id']} {path}"
        else:
            yield f"{table} {path}"


def differences_of_topic(topic: str, our_servers: str, their_servers: str) -> Iterator[str]:
    table = topic.rpartition(".")[2]
    ours = records_of(our_servers, topic)
    theirs = records_of(their_servers, topic)
    assert ours, topic
    if table == "notes":
        yield "key of a truncation"
        assert len(ours[b"{}"]) == PARTITION_COUNT
        ours[None] = ours.pop(b"{}")
        theirs[None] *= PARTITION_COUNT
    if table == "keyless" and "tombstone" in theirs[None].pop():
        yield "tombstone without a key"
    for key in {*ours, *theirs}:
        if len(ours[key]) != len(theirs[key]):
            yield f"{table} records of {key!r}: {len(ours[key])} {len(theirs[key])}"
            continue
        for pair in zip(ours[key], theirs[key], strict=True):
            yield from differences(table, *pair)


def topics_of(servers: str, prefix: str) -> set[str]:
    with Admin(servers) as admin:
        return {each.name for each in admin.list_topics() if each.name.startswith(f"{prefix}.")}


@pytest.mark.long
@pytest.mark.skipif(
    not debezium.installed_classpath(),
    reason="Debezium needs its jars in DEBEZIUM_CLASSPATH",
)
def test_only_the_listed_differences(pipeline: Pipeline, tmp_path: Path) -> None:
    database = pipeline.database
    database.run(*TABLES)
    connector = debezium.connector_settings(
        database.server, database.name, prefix=database.name, partition_count=PARTITION_COUNT
    )
    java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
    java += ["-cp", str(debezium.installed_classpath())]
    with Cluster(1, PATIENT) as other:
        servers = other.bootstrap_servers
        command = java + debezium.worker_arguments(tmp_path, servers, connector)
        process = start_process(command, tmp_path / "debezium.log")
        try:
            pipeline.capture("public.*", "--partitions", str(PARTITION_COUNT))
            eventually(lambda: debezium.is_streaming(database.server), "Debezium's snapshot")
            database.run(*CHANGES)
            pipeline.capture("public.*")
            eventually(lambda: read_messages(servers, pipeline.topic("last")), "Debezium's events")
        finally:
            kill_processes([process])

        topics = topics_of(servers, database.name)
        unshared = topics ^ topics_of(pipeline.servers, database.name)
        found = {f"topic {topic.partition('.')[2]}" for topic in unshared}
        found |= {
            difference
            for topic in topics
            for difference in differences_of_topic(topic, pipeline.servers, servers)
        }
    assert found == set().union(*LISTED.values())
