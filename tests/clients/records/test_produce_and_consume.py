"""`Admin.produce` and `Admin.consume`, checked with confluent-kafka."""

from __future__ import annotations

import gzip
import itertools
import json
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

from raftlog import Admin, ClientError, InvalidArgument, NotFound, RecordFile, Refused, Unreachable
from raftlog.clients.connection.progress import Progress
from raftlog.clients.records.record import Record
from raftlog.testing import Cluster
from tests.waiting import eventually

pytestmark = pytest.mark.failover

FIRST_MS = 1_700_000_000_000
KEPT = {"retention.ms": -1}


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    with Cluster(1) as cluster:
        yield cluster.bootstrap_servers


@pytest.fixture
def admin(servers: str) -> Iterator[Admin]:
    with Admin(servers, timeout_s=30) as opened:
        yield opened


def values(admin: Admin, topic: str, **options: Any) -> list[int]:
    return [int(record.value or b"") for record in admin.consume(topic, **options)]


def test_all_parts_of_a_record_arrive(admin: Admin, servers: str) -> None:
    admin.create_topic("parts", partitions=2, configs=KEPT)
    when = datetime(2024, 1, 31, 12, tzinfo=UTC)
    whole = Record(
        "é", key=b"\xff", headers=[("a", "1"), ("a", None)], timestamp_ms=when, partition=1
    )
    reports: list[Progress] = []
    produced = admin.produce(
        "parts",
        [whole, Record(None, key="", partition=1)],
        compression="zstd",
        progress=reports.append,
    )
    assert (produced.count, produced.end_offsets, reports[-1].completed) == (2, {1: 2}, 2)
    witness = Consumer({"bootstrap.servers": servers, "group.id": "witness"})
    witness.assign([TopicPartition("parts", 1, 0)])
    (seen,) = witness.consume(1, 30)
    witness.close()
    assert (seen.key(), seen.value(), seen.headers()) == (
        b"\xff",
        "é".encode(),
        [("a", b"1"), ("a", None)],
    )
    first, tombstone = admin.consume("parts")
    assert (first, first.timestamp) == (replace(whole, topic="parts", offset=0), when)
    assert (tombstone.key, tombstone.value, tombstone.offset) == (b"", None, 1)
    admin.create_topic("parts-copy", partitions=2, configs=KEPT)
    admin.produce("parts-copy", admin.consume("parts"))
    assert [replace(record, topic="parts") for record in admin.consume("parts-copy")] == [
        first,
        tombstone,
    ]


def test_where_reading_starts_and_ends(admin: Admin) -> None:
    admin.create_topic("range", partitions=2, configs=KEPT)
    assert values(admin, "range") == []
    admin.produce(
        "range",
        (Record(str(number), partition=0, timestamp_ms=FIRST_MS + number) for number in range(10)),
    )
    assert values(admin, "range", offset=7) == values(admin, "range", offset=-3) == [7, 8, 9]
    assert values(
        admin, "range", since=FIRST_MS + 2, until=datetime.fromtimestamp((FIRST_MS + 5) / 1000, UTC)
    ) == [2, 3, 4]
    assert values(admin, "range", count=2) == [0, 1]
    assert values(admin, "range", partitions=1) == []
    ending = admin.consume("range", offset=9)
    following = admin.consume("range", offset=9, follow=True, count=2)
    admin.produce("range", [Record("10", partition=0)])
    assert [record.value for record in ending] == [b"9"]
    assert [record.value for record in following] == [b"9", b"10"]


def test_filters_and_the_tail_of_several_topics(admin: Admin) -> None:
    admin.create_topics(["shop-0", "shop-1"], partitions=1, configs=KEPT)
    for odd in (0, 1):
        admin.produce(
            f"shop-{odd}",
            (
                Record(json.dumps({"n": n}), key=f"k{n % 3}", timestamp_ms=FIRST_MS + n)
                for n in range(odd, 10, 2)
            ),
        )

    def numbers(topics: Any, **options: Any) -> list[int]:
        return [json.loads(record.value or b"")["n"] for record in admin.consume(topics, **options)]

    assert numbers("shop-*", tail=3, where="n<8") == [5, 6, 7]
    assert sorted(numbers(["shop-0", "shop-1"], key=b"k0", where=["n>0", "n!=6"])) == [3, 9]
    assert numbers("shop-0", grep=r"(?<= )[4-9]", count=2) == [4, 6]


def test_a_group_commits_only_the_records_that_the_loop_has_finished(
    admin: Admin, servers: str
) -> None:
    admin.create_topic("work", partitions=1)
    admin.produce("work", map(str, range(10)))
    witness = Consumer({"bootstrap.servers": servers, "group.id": "workers"})
    with closing(witness):
        with closing(admin.consume("work", group="workers")) as records:
            assert [record.offset for record in itertools.islice(records, 3)] == [0, 1, 2]
        assert witness.committed([TopicPartition("work", 0)], 30)[0].offset == 2
        assert values(admin, "work", group="workers", grep="[^3]", count=2) == [2, 4]
        assert values(admin, "work", group="workers") == [5, 6, 7, 8, 9]
        assert witness.committed([TopicPartition("work", 0)], 30)[0].offset == 10


def test_a_share_group_accepts_only_the_records_that_the_loop_has_finished(admin: Admin) -> None:
    admin.create_topic("jobs", partitions=1)
    admin.alter_configs("group", "sharers", configs={"share.auto.offset.reset": "earliest"})
    admin.produce("jobs", map(str, range(5)))
    with closing(admin.consume("jobs", share_group="sharers", follow=True)) as records:
        assert [record.offset for record in itertools.islice(records, 3)] == [0, 1, 2]
    assert values(admin, "jobs", share_group="sharers", follow=True, count=3) == [2, 3, 4]


def test_a_released_record_stays_in_the_group(admin: Admin) -> None:
    admin.create_topic("peeked", partitions=1)
    admin.alter_configs("group", "peekers", configs={"share.auto.offset.reset": "earliest"})
    admin.produce("peeked", map(str, range(3)))
    for _ in range(3):
        assert values(admin, "peeked", share_group="peekers", acknowledge="release", count=9)
    assert sorted(values(admin, "peeked", share_group="peekers", count=3)) == [0, 1, 2]


@pytest.mark.long
def test_a_loop_that_hangs_loses_its_locks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.clients.records.share_groups.share_fetcher.HOLD_S_MAX", 0.5)
    settings = {
        "group.share.min.record.lock.duration.ms": "1000",
        "group.share.record.lock.duration.ms": "1000",
    }
    with Cluster(1, settings) as cluster, Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        admin.create_topic("slow", partitions=1)
        admin.alter_configs("group", "slow", configs={"share.auto.offset.reset": "earliest"})
        admin.produce("slow", ["job"])
        with pytest.raises(ClientError, match="their locks ran out"):
            for _ in admin.consume("slow", share_group="slow"):
                cluster.wait_until(lambda: not cluster.records_in_flight("slow"))


def test_a_filter_does_not_skip_what_it_can_not_read(admin: Admin) -> None:
    admin.create_topic("encoded", partitions=1)
    admin.produce("encoded", [b"\0\0\0\0\x63\xe8\x07"])
    for registry, problem in (("local", "offset 0"), (None, "where needs registry")):
        with pytest.raises(ClientError, match=problem):
            values(admin, "encoded", where="n>400", registry=registry)


def test_rejects_keep_the_order_of_a_compacted_topic(admin: Admin, tmp_path: Path) -> None:
    admin.create_topic("ordered", partitions=1, configs={"cleanup.policy": "compact"})
    lines = [
        {"key": "k", "value": "1"},
        {"value": "0"},
        *({"key": "k", "value": str(number), "partition": 7} for number in range(2, 40)),
    ]
    (tmp_path / "lines").write_text("".join(f"{json.dumps(line)}\n" for line in lines))
    file = RecordFile(
        tmp_path / "lines", format="json-lines", partition=-1, rejects=tmp_path / "rejects"
    )
    assert admin.produce("ordered", file, rate=500).rejected == 1
    assert values(admin, "ordered") == list(range(1, 40))


def test_a_refused_batch_is_sent_again_although_the_file_is_cut_off(
    admin: Admin, tmp_path: Path
) -> None:
    configs = {"message.timestamp.before.max.ms": "1h", "retention.ms": "-1"}
    admin.create_topic("cut", partitions=1, configs=configs)
    lines = [
        {"value": "0", "timestamp": FIRST_MS},
        *({"value": str(number)} for number in range(1, 50)),
        {"unknown": "field"},
        {"value": os.urandom(600_000).hex()},
    ]
    path = tmp_path / "lines.gz"
    size = path.write_bytes(gzip.compress("\n".join(map(json.dumps, lines)).encode()))
    with pytest.raises(ClientError, match="can't be decompressed"):
        admin.produce(
            "cut",
            RecordFile(path, format="json-lines", rejects=tmp_path / "rejects"),
            # The first warning comes after the file has passed its check.
            progress=lambda _: os.truncate(path, size - 1000),
        )
    assert sorted(values(admin, "cut")) == list(range(1, 50))
    assert json.loads((tmp_path / "rejects").read_text().splitlines()[-1]) == lines[0]


@pytest.mark.long
def test_a_rejected_line_does_not_hide_an_outage(tmp_path: Path) -> None:
    (tmp_path / "lines").write_text('{"value": "no key"}\n{"key": "k", "value": "1"}\n')
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=10) as admin:
        admin.create_topic("gone", partitions=1, configs={"cleanup.policy": "compact"})
        file = RecordFile(tmp_path / "lines", format="json-lines", rejects=tmp_path / "rejects")
        with pytest.raises(Unreachable):
            admin.produce(
                "gone",
                file,
                delivery_timeout_s=1,
                progress=lambda step: "needs a key" in step.text and cluster.close(),
            )


def test_files(admin: Admin, tmp_path: Path) -> None:
    admin.create_topic("rows", partitions=1, configs={"cleanup.policy": "compact"})
    table = tmp_path / "rows.csv.gz"
    lines = tmp_path / "lines.json"
    rejects = tmp_path / "rejects"
    table.write_bytes(gzip.compress("id;name\n1;Käse\n2;Brot\n".encode("cp1252")))
    with pytest.raises(ClientError, match="give its encoding with encoding,"):
        admin.produce("rows", RecordFile(table, format="csv", key_field="id"))
    rows = RecordFile(
        table, format="csv", key_field="id", encoding="cp1252", headers={"from": "csv"}
    )
    assert (
        admin.produce("rows", rows, transactional_id="rows", transaction_size=1, rate=1000).count
        == 2
    )
    lines.write_text('{"key": "3", "value": null}\n{"value": "no key"}\n{"valeu": 1}\n')
    produced = admin.produce(
        "rows", RecordFile(lines, format="json-lines", rejects=rejects), acks=1
    )
    assert (produced.count, produced.rejected, sorted(rejects.read_text().splitlines())) == (
        1,
        2,
        ['{"valeu": 1}', '{"value": "no key"}'],
    )
    first, second, third = admin.consume("rows", read_committed=True)
    assert (first.key, json.loads(first.value or b""), first.headers) == (
        b"1",
        {"id": "1", "name": "Käse"},
        (("from", b"csv"),),
    )
    assert (second.offset, third.key, third.value) == (2, b"3", None)
    wrong: Any
    for wrong in (
        {"format": "xml"},
        {"format": "lines", "delimiter": ";"},
        {"key": "k", "key_field": "id"},
        {"format": "csv", "columns": "id"},
        {"encoding": "x"},
    ):
        with pytest.raises(InvalidArgument, match=r"^[^-]"):
            admin.produce("rows", RecordFile(table, **wrong))


@pytest.mark.parametrize("value", ["2", b"2"])
def test_a_failure_aborts_the_transaction_and_is_raised_unchanged(
    admin: Admin, value: str | bytes
) -> None:
    def broken() -> Iterator[str | bytes]:
        yield value
        raise FileNotFoundError("rows.csv")

    topic = f"whole-{type(value).__name__}"
    admin.create_topic(topic, partitions=1)
    admin.produce(topic, ["1"], transactional_id="import")
    with pytest.raises(FileNotFoundError, match="the transaction was aborted"):
        admin.produce(topic, broken(), transactional_id="import")
    assert values(admin, topic, read_committed=True) == [1]
    assert values(admin, topic, read_committed=False) == [1, 2]


def test_a_waiting_generator_has_its_records_sent_and_can_be_interrupted(admin: Admin) -> None:
    def waiting() -> Iterator[bytes]:
        yield from (b"1", b"2")
        eventually(lambda: values(admin, "waiting") == [1, 2], "the records")
        signal.raise_signal(signal.SIGINT)
        pytest.fail("the generator was not interrupted")

    admin.create_topic("waiting", partitions=1)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            admin.produce("waiting", waiting())
    finally:
        signal.signal(signal.SIGINT, before)


def test_a_refusal_ends_an_endless_input(admin: Admin) -> None:
    admin.create_topic("keyed", partitions=1, configs={"cleanup.policy": "compact"})
    with pytest.raises(
        Refused, match=r"is compacted, so each record needs a key; [\d,]+ sent, 0 acknowledged"
    ):
        admin.produce("keyed", itertools.repeat(b"no key"))
    with pytest.raises(NotFound, match="no such partition in 'keyed'"):
        admin.produce("keyed", [Record("v", key="k", partition=5)])


def test_ctrl_c_ends_an_endless_input(admin: Admin) -> None:
    def endless() -> Iterator[bytes]:
        yield b"first"
        threading.Timer(0.05, os.kill, (os.getpid(), signal.SIGINT)).start()
        yield from itertools.repeat(b"more")

    admin.create_topic("endless", partitions=1)
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            admin.produce("endless", endless())
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    finally:
        signal.signal(signal.SIGINT, before)


def test_records_that_are_deleted_before_they_are_read_are_an_error(
    admin: Admin, servers: str
) -> None:
    admin.create_topic("short", partitions=1)
    admin.produce("short", ["0", "1"])
    records = admin.consume("short")
    witness = AdminClient({"bootstrap.servers": servers})
    for deletion in witness.delete_records([TopicPartition("short", 0, 1)]).values():
        deletion.result()
    with pytest.raises(
        ClientError, match="short-0: the next record was deleted before it could be read"
    ):
        list(records)


def test_schemas(admin: Admin, servers: str, tmp_path: Path) -> None:
    admin.create_topic("typed", partitions=1)
    with pytest.raises(ClientError, match="give one with schema=FILE"):
        admin.produce("typed", ["{}"], registry="local")
    schema = tmp_path / "order.avsc"
    schema.write_text(
        json.dumps({"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]})
    )
    with pytest.raises(
        ClientError, match=r"the value of record 2 .*the records before it were sent"
    ):
        admin.produce("typed", ['{"id": 7}', '{"id": "x"}'], registry="local", schema=schema)
    assert [record.value for record in admin.consume("typed")] == [b"\0\0\0\0\1\x0e"]
    witness = Producer({"bootstrap.servers": servers})
    witness.produce("typed", b"plain")
    assert witness.flush(30) == 0
    records = admin.consume("typed", registry="local")
    assert json.loads(next(records).value or b"") == {"id": 7}
    with pytest.raises(
        ClientError, match="typed-0, offset 1: the value was not written with a schema registry"
    ):
        next(records)


def test_wrong_arguments(admin: Admin) -> None:
    admin.create_topic("strict", partitions=1)
    wrong: Any
    for wrong in (
        "text",
        b"bytes",
        {"a": "b"},
        Record("one"),
        [7],
        [{"id": object()}],
        [{"id": float("nan")}],
        [Record("v", timestamp_ms=0)],
    ):
        with pytest.raises(InvalidArgument):
            admin.produce("strict", wrong)
    for wrong in (
        {"key": 7},
        {"headers": "ab"},
        {"partition": -1},
        {"timestamp_ms": datetime(2024, 1, 1)},
    ):
        with pytest.raises(InvalidArgument):
            Record("v", **wrong)
    for wrong in (
        {"partitions": "0"},
        {"offset": 1, "since": "-1m"},
        {"until": "-1m", "follow": True},
        {"count": -1},
    ):
        with pytest.raises(InvalidArgument):
            admin.consume("strict", **wrong)
    for wrong in (
        {"group": "g", "offset": 0},
        {"group": ""},
        {"share_group": "g", "key": ""},
        {"acknowledge": "reject"},
        {"where": "x"},
        {"grep": "("},
    ):
        with pytest.raises(InvalidArgument, match=r"^[^-]"):
            admin.consume("strict", **wrong)
    with pytest.raises(NotFound):
        admin.produce("missing", ["v"])
    with pytest.raises(NotFound):
        admin.consume("strict", partitions=[0, 1])
    assert values(admin, "strict") == []
    assert "missing" not in [topic.name for topic in admin.list_topics()]


def test_misspelt_client_properties_are_refused() -> None:
    with pytest.raises(InvalidArgument, match=r"did you mean 'sasl\.password'"):
        Admin("127.0.0.1:1", client_config={"sasl.pasword": "secret"})
