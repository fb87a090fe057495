"""Kafka's `kafka-dump-log` reads the files of a partition.

These have batches, records, index entries and producer snapshots.

Needs java, and the jars of Kafka 4 in KAFKA_CLASSPATH (`org.apache.kafka:kafka_2.13` and its
dependencies).
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import re
import shutil
import subprocess
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftlog.base.config.loading import load
from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import SystemClock
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Compression, Record, encode_batch, parse_header
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.node.core.coordinators.groups.codec import encode_key, encode_value
from raftlog.node.core.coordinators.groups.consumer.records import (
    ClassicMetadata,
    ClassicProtocol,
    ConsumerGroupKey,
    ConsumerGroupValue,
    CurrentAssignment,
    CurrentAssignmentKey,
    MemberMetadata,
    MemberMetadataKey,
    MemberState,
    RegexKey,
    ResolvedRegex,
    TargetEpochKey,
    TargetEpochValue,
    TargetMemberKey,
    TargetMemberValue,
)
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord, OffsetKey, OffsetValue
from raftlog.node.core.coordinators.transactions.records import TransactionRecord
from raftlog.node.core.coordinators.transactions.records import encode as encode_transaction
from raftlog.node.core.coordinators.transactions.transaction import State, Transaction
from raftlog.node.storage.compaction.compaction_round import CompactionRound, assess
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.disk.handles import OpenFiles, PartitionDirectory
from raftlog.node.storage.log.appending import AppendOrigin
from raftlog.node.storage.log.log import Log
from tests.kafka_node import JAVA

T0 = 1_700_000_000_000
BATCHES = 60

pytestmark = pytest.mark.long


def new_log(directory: Path, **changes: Any) -> Log:
    settings = load(
        overrides={
            "node.id": "1",
            "controller.quorum.voters": "1@127.0.0.1:2",
            "listeners": "PLAINTEXT://127.0.0.1:1,CONTROLLER://127.0.0.1:2",
        }
    )
    config = dataclasses.replace(
        TopicConfig.resolve(settings, {}), segment_bytes=8000, index_interval_bytes=500, **changes
    )
    return Log.create(
        PartitionDirectory(OpenFiles(OsFiles()), str(directory)),
        topic_partition=TopicPartition("flights", 0),
        topic_id=uuid.UUID(int=4711),
        config=config,
        clock=SystemClock(),
    )


def write_log(directory: Path) -> int:
    """Write three segments with every compression type, headers, nulls and an idempotent producer.

    Return the number of records.
    """
    log = new_log(directory)
    sequence = 0
    for number in range(BATCHES):
        records = [
            Record(
                0,
                T0 + 1000 * number + delta,
                b"key" if delta % 2 else None,
                b"value %d " % number * 20,
                (("h", b"x"), ("n", None)),
            )
            for delta in range(number % 7 + 1)
        ]
        batch = encode_batch(
            records,
            compression=Compression(number % 5),
            producer_id=42,
            producer_epoch=1,
            base_sequence=sequence,
        )
        log.append_as_leader(batch, leader_epoch=number // 20, now_ms=T0)
        sequence += len(records)
    asyncio.run(log.close())
    return sequence


def dump_log(directory: Path) -> str:
    """Return what kafka-dump-log prints for the segments, indexes and snapshots in a directory."""
    classpath = os.environ.get("KAFKA_CLASSPATH")
    if shutil.which("java") is None or not classpath:
        pytest.skip("kafka-dump-log needs java and KAFKA_CLASSPATH")
    files = sorted(str(path) for path in directory.glob("0*"))
    command = [
        *JAVA,
        "-cp",
        classpath,
        "org.apache.kafka.tools.DumpLogSegments",
        "--files",
        ",".join(files),
        "--deep-iteration",
        "--print-data-log",
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert not re.search("mismatch|corrupt|invalid|not found", done.stdout, re.IGNORECASE), (
        done.stdout
    )
    return done.stdout


def test_kafka_dump_log_reads_everything(tmp_path: Path) -> None:
    directory = tmp_path / "flights-0"
    count = write_log(directory)
    assert len(list(directory.glob("0*.log"))) == 3
    said = dump_log(directory)
    assert len(re.findall("isvalid: true", said)) == BATCHES
    assert len(re.findall(r"^\| offset:", said, re.MULTILINE)) == count
    assert "producerId: 42 producerEpoch: 1 coordinatorEpoch: -1" in said
    assert "non-consecutive" not in said


def test_kafka_dump_log_reads_transactions(tmp_path: Path) -> None:
    """End markers, the index of aborted transactions, and a snapshot with an open transaction."""
    log = new_log(tmp_path / "flights-0")

    def append(records: bytes) -> None:
        verification = log.producers.begin_verification(
            parse_header(records).producer_id, epoch=1, sequence=0, transaction_version=0, now_ms=0
        )
        log.append_as_leader(
            records,
            leader_epoch=0,
            now_ms=T0,
            origin=AppendOrigin.COORDINATOR,
            verification=verification,
        )

    for number in range(BATCHES):
        producer_id = number % 3
        records = [Record(0, T0, b"key", b"value %d " % number * 40)]
        append(
            encode_batch(
                records,
                producer_id=producer_id,
                producer_epoch=1,
                base_sequence=number // 3,
                transactional=True,
            )
        )
        if number % 7 == 0:
            append(
                encode_end_marker(
                    producer_id, 1, committed=number % 2 == 0, coordinator_epoch=5, timestamp_ms=T0
                )
            )
    asyncio.run(log.close())
    said = dump_log(tmp_path / "flights-0")
    assert [
        len(re.findall(f"endTxnMarker: {kind} coordinatorEpoch: 5", said))
        for kind in ("ABORT", "COMMIT")
    ] == [4, 5]
    shown = re.findall(
        r"version: 0 producerId: (\d+) firstOffset: (\d+) lastOffset: (\d+) lastStableOffset: "
        r"(\d+)",
        said,
    )
    aborted = log.segments.aborted_between(0, log.log_end_offset)
    assert len(aborted) == 4
    assert [tuple(map(int, entry)) for entry in shown] == aborted
    for producer_id, start_offset in log.producers.transactions.starts.items():
        assert re.search(
            rf"producerId: {producer_id} producerEpoch: 1 coordinatorEpoch: "
            rf"5 currentTxnFirstOffset: \S*{start_offset}\b",
            said,
        )


class NoPace:
    async def spend(self, size_bytes: int) -> None: ...


def test_kafka_dump_log_reads_compacted_segments(tmp_path: Path) -> None:
    """Compacted segments have batches with gaps, empty batches, and tombstones with a delete
    horizon.
    """
    log = new_log(tmp_path / "flights-0", cleanup_policy=("compact",))
    for number in range(BATCHES):
        records = [
            Record(
                0,
                T0 + number,
                b"key-%d" % (number * delta % 17),
                None if delta == 2 else b"value %d " % number * 20,
            )
            for delta in range(4)
        ]
        producer = (
            {"producer_id": 42, "producer_epoch": 1, "base_sequence": number * 4}
            if number < 20
            else {}
        )
        log.append_as_leader(
            encode_batch(records, compression=Compression(number % 5), **producer),
            leader_epoch=number // 20,
            now_ms=T0,
        )

    async def clean() -> None:
        dirt = await assess(log, cleaned_offset=0, stable_offset=log.log_end_offset, now_ms=T0)
        await CompactionRound(
            log,
            dirt,
            files=OsFiles(),
            clock=SystemClock(),
            throttle=NoPace(),
            map_bytes_max=1 << 20,
        ).run()
        await log.close()

    asyncio.run(clean())
    said = dump_log(tmp_path / "flights-0")
    batches = re.findall(
        r"^baseOffset: (\d+) lastOffset: (\d+) count: (\d+) .*?deleteHorizonMs: "
        r"(\S+) .*?compresscodec: (\w+) .*isvalid: (\w+)$",
        said,
        re.MULTILINE,
    )
    assert {valid for *_, valid in batches} == {"true"}
    assert len({codec for *_, codec, _ in batches}) == 5
    assert any(count == "0" for _, _, count, *_ in batches)
    assert any(horizon.startswith("OptionalLong[") for *_, horizon, _, _ in batches)
    assert len(batches) < BATCHES


def group_records() -> list[CoordinatorRecord]:
    """Return one record of each type for consumer groups, with as many fields set as possible."""
    topic = uuid.UUID(int=4711)
    classic = ClassicMetadata(45_000, (ClassicProtocol("range", b"subscription"),))
    member = MemberMetadata(
        instance_id="i-1",
        rack_id="r-1",
        client_id="client",
        client_host="/127.0.0.1",
        topics=("a", "b"),
        regex="c.*",
        rebalance_timeout_ms=300_000,
        server_assignor="uniform",
        classic=classic,
    )
    current = CurrentAssignment(
        epoch=7,
        previous_epoch=6,
        state=MemberState.UNREVOKED,
        assigned={topic: {0: 5, 1: 7}},
        revoking={topic: {2: 6}},
    )
    pairs = [
        (ConsumerGroupKey("grp"), ConsumerGroupValue(8, -1234567890123)),
        (MemberMetadataKey("grp", "m-1"), member),
        (MemberMetadataKey("grp", "m-2"), MemberMetadata(topics=("a",))),
        (TargetEpochKey("grp"), TargetEpochValue(8)),
        (TargetMemberKey("grp", "m-1"), TargetMemberValue({topic: frozenset({0, 1})})),
        (CurrentAssignmentKey("grp", "m-1"), current),
        (RegexKey("grp", "c.*"), ResolvedRegex(frozenset({"c1", "c2"}), 99, T0)),
        (OffsetKey("grp", "a", 0), OffsetValue(42, 3, "note", T0, topic_id=topic)),
        (CurrentAssignmentKey("grp", "m-1"), None),
    ]
    return [CoordinatorRecord(key, value) for key, value in pairs]


def read_coordinator_records(
    directory: Path, pairs: Sequence[tuple[bytes, bytes | None]], decoder: str
) -> list[Any]:
    """Return the values of records as kafka-dump-log shows them with `decoder`."""
    classpath = os.environ.get("KAFKA_CLASSPATH")
    if shutil.which("java") is None or not classpath:
        pytest.skip("kafka-dump-log needs java and KAFKA_CLASSPATH")
    path = directory / "00000000000000000000.log"
    path.write_bytes(encode_batch([Record(index, T0, *pair) for index, pair in enumerate(pairs)]))
    command = [
        *JAVA,
        "-cp",
        classpath,
        "org.apache.kafka.tools.DumpLogSegments",
        "--files",
        str(path),
        decoder,
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    lines = [line for line in done.stdout.splitlines() if line.startswith("| offset:")]
    said = [
        json.loads(line.partition(" payload: ")[2].replace("<DELETE>", "null")) for line in lines
    ]
    assert len(said) == len(pairs), done.stdout
    return [None if value is None else value["data"] for value in said]


def test_kafka_reads_the_records_of_consumer_groups(tmp_path: Path) -> None:
    pairs = [
        (encode_key(key), None if value is None else encode_value(value))
        for key, value in group_records()
    ]
    values = read_coordinator_records(tmp_path, pairs, "--offsets-decoder")
    owned = [{"topicId": "AAAAAAAAAAAAAAAAAAASZw", "partitions": [0, 1]}]
    assert values[0] == {"epoch": 8, "metadataHash": -1234567890123}
    assert values[1] == {
        "instanceId": "i-1",
        "rackId": "r-1",
        "clientId": "client",
        "clientHost": "/127.0.0.1",
        "subscribedTopicNames": ["a", "b"],
        "subscribedTopicRegex": "c.*",
        "rebalanceTimeoutMs": 300_000,
        "serverAssignor": "uniform",
        "classicMemberMetadata": {
            "sessionTimeoutMs": 45_000,
            "supportedProtocols": [{"name": "range", "metadata": "c3Vic2NyaXB0aW9u"}],
        },
    }
    assert values[2]["subscribedTopicNames"] == ["a"]
    assert "classicMemberMetadata" not in values[2]
    assert values[3] == {"assignmentEpoch": 8}
    assert values[4] == {"topicPartitions": owned}
    assert (values[5]["memberEpoch"], values[5]["previousMemberEpoch"], values[5]["state"]) == (
        7,
        6,
        1,
    )
    assert values[5]["assignedPartitions"] == [{**owned[0], "assignmentEpochs": [5, 7]}]
    assert values[5]["partitionsPendingRevocation"] == [
        {**owned[0], "partitions": [2], "assignmentEpochs": [6]}
    ]
    assert values[6] == {"topics": ["c1", "c2"], "version": 99, "timestamp": T0}
    assert values[7]["offset"] == 42
    assert values[7]["topicId"] == owned[0]["topicId"]
    assert values[8] is None


def test_kafka_reads_the_records_of_transactions(tmp_path: Path) -> None:
    ongoing = Transaction(
        producer_id=7,
        epoch=3,
        timeout_ms=60_000,
        state=State.ONGOING,
        partitions=frozenset(
            {TopicPartition("t", 0), TopicPartition("t", 2), TopicPartition("u", 1)}
        ),
        started_ms=T0,
        updated_ms=T0 + 1,
    )
    next_id = msgspec.structs.replace(
        ongoing,
        state=State.PREPARE_COMMIT,
        previous_producer_id=5,
        next_producer_id=9,
        client_version=2,
        last_epoch=2,
    )
    records = [
        TransactionRecord("plain", ongoing),
        TransactionRecord("tagged", next_id),
        TransactionRecord("gone", None),
    ]
    values = read_coordinator_records(
        tmp_path, [encode_transaction(record) for record in records], "--transaction-log-decoder"
    )
    plain = {
        "producerId": 7,
        "producerEpoch": 3,
        "transactionTimeoutMs": 60_000,
        "transactionStatus": "Ongoing",
        "transactionPartitions": [
            {"topic": "t", "partitionIds": [0, 2]},
            {"topic": "u", "partitionIds": [1]},
        ],
        "transactionLastUpdateTimestampMs": T0 + 1,
        "transactionStartTimestampMs": T0,
    }
    tagged = {
        "transactionStatus": "PrepareCommit",
        "previousProducerId": 5,
        "nextProducerId": 9,
        "clientTransactionVersion": 2,
    }
    assert values == [plain, plain | tagged, None]
