"""Make an archive for a release that stores something in a new format.

Usage: python tests/released/make_data.py

It has one of everything that raftlog stores, among them a transaction that was open when the node
stopped. Nothing in it expires.
"""

from __future__ import annotations

import io
import json
import os
import subprocess
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

import cramjam
from confluent_kafka import Consumer, Producer, TopicPartition
from stored_cluster import TIMEOUT_S, StoredCluster
from test_stored_data import PASSWORDS

FIRST_TIME_MS = 1_798_000_000_000
DAYS_24_MS = 2**31 - 1  # The largest value of Kafka's settings of type INT.
SETTINGS = {
    "log.retention.ms": -1,
    "offsets.retention.minutes": DAYS_24_MS,
    "delegation.token.max.lifetime.ms": 3_153_600_000_000,
    "delegation.token.expiry.time.ms": 3_153_600_000_000,
    "transaction.max.timeout.ms": DAYS_24_MS,
    "transactional.id.expiration.ms": DAYS_24_MS,
    "producer.id.expiration.ms": DAYS_24_MS,
    "offsets.topic.num.partitions": 3,
    "transaction.state.log.num.partitions": 3,
    "metadata.log.max.record.bytes.between.snapshots": 3000,
    "log.message.timestamp.after.max.ms": 2**63 - 1,
    "sasl.enabled.mechanisms": "SCRAM-SHA-512,SCRAM-SHA-256",
}
RECORDS = 1500
KEYS = 20
HEADERS = [("n", b"\x00\xff"), ("n", b"again"), ("null", None), ("ü", b"")]


def records(count: int, text: str, *, keys: int = 0) -> list[dict[str, Any]]:
    """Return records with and without keys and headers.

    With a number of `keys`, the last ones include a tombstone.
    """

    def key(number: int) -> str | None:
        if keys:
            return f"k{number % keys}"
        return None if number % 10 == 0 else f"{text}{number}"

    def value(number: int) -> str | None:
        is_tombstone = keys and number % keys == 3 and number > count - keys
        return None if is_tombstone else f"{text} {number} " + "abc" * (number % 15)

    return [
        {
            "key": key(number),
            "value": value(number),
            "timestamp": FIRST_TIME_MS + number * 7,
            "headers": HEADERS if number % 3 == 0 else None,
        }
        for number in range(count)
    ]


def fill_topics(cluster: StoredCluster) -> None:
    """Write compressed, compacted, trimmed, deleted and empty logs."""
    cluster.run("topics", "create", "codecs", "-p", 2, "-c", "segment.bytes=20000")
    cleaned = (
        "cleanup.policy=compact",
        "segment.bytes=12000",
        "min.cleanable.dirty.ratio=0.01",
        "segment.ms=100",
    )
    cluster.run(
        "topics", "create", "compacted", *(word for config in cleaned for word in ("-c", config))
    )
    cluster.run(
        "topics",
        "create",
        "appendtime",
        "-c",
        "message.timestamp.type=LogAppendTime",
        "-c",
        "compression.type=gzip",
    )
    cluster.run("topics", "create", "trimmed", "-c", "segment.bytes=4000")
    cluster.run("topics", "create", "tx", "empty", "-p", 2)
    cluster.run("topics", "create", "open", "deleted", "reborn")
    for codec in ("none", "gzip", "snappy", "lz4", "zstd"):
        cluster.produce(
            "codecs",
            records(RECORDS // 5, codec),
            compression_type=codec,
            enable_idempotence=True,
            batch_size=8000,
        )
    for part in "abc":
        cluster.produce("compacted", records(RECORDS // 3, part, keys=KEYS), batch_size=1500)
    cluster.produce("trimmed", records(RECORDS // 3, "trimmed"), batch_size=1500)
    for topic in ("appendtime", "deleted", "reborn"):
        cluster.produce(topic, records(30, topic))
    cluster.run("topics", "delete-records", "trimmed:0", "--offset", RECORDS // 6, "--yes")
    cluster.run("topics", "delete", "deleted", "reborn", "--yes")
    cluster.run("topics", "create", "reborn", "-p", 2)
    cluster.produce("reborn", records(5, "again"))


def fill_groups(cluster: StoredCluster) -> None:
    """Commit offsets in a group of each protocol."""
    for group, protocol in (("classic", "classic"), ("new", "consumer")):
        consumer = joined(cluster, group, group_protocol=protocol)
        assert len(consumer.consume(RECORDS // 2, TIMEOUT_S)) == RECORDS // 2
        consumer.commit(asynchronous=False)
        consumer.close()


def joined(cluster: StoredCluster, group: str, **settings: Any) -> Consumer:
    """Return a member of a group that has its partitions of `codecs`, and has read one record."""
    consumer = Consumer(
        cluster.client_settings(
            group_id=group, auto_offset_reset="earliest", enable_auto_commit=False, **settings
        )
    )
    consumer.subscribe(["codecs"])
    message = consumer.poll(TIMEOUT_S)
    assert message is not None
    assert not message.error()
    return consumer


def fill_transactions(cluster: StoredCluster) -> None:
    """Commit and abort transactions, with offsets of a group."""
    member = joined(cluster, "tx-group")
    for name, committed, offsets in (
        ("tx-commit", True, (7, 9)),
        ("tx-commit", False, (70, 90)),
        ("tx-commit", True, ()),
        ("tx-abort", False, ()),
    ):
        producer = cluster.produce("tx", records(20, f"{name} {committed}"), transactional_id=name)
        if offsets:
            positions = [
                TopicPartition("codecs", partition, offset)
                for partition, offset in enumerate(offsets)
            ]
            producer.send_offsets_to_transaction(
                positions, member.consumer_group_metadata(), TIMEOUT_S
            )
        (producer.commit_transaction if committed else producer.abort_transaction)(TIMEOUT_S)
    member.close()


def fill_access(cluster: StoredCluster) -> None:
    """Create users, ACLs, quotas, a token, and configs of each kind of resource."""
    for user, mechanism in (("anna", "SCRAM-SHA-512"), ("ben", "SCRAM-SHA-256")):
        cluster.run("users", "set", user, "-m", mechanism, text=f"{PASSWORDS[user]}\n")
    for line in (
        "acls allow anna read describe --topic co* --group anna",
        "acls deny anna read --topic compacted",
        "acls allow ben write --topic tx --host 127.0.0.1",
        "acls allow * describe --cluster",
        "acls allow ben all --transactional-id ben-*",
        "quotas set producer_byte_rate=10000000 consumer_byte_rate=20000000 --user anna",
        "quotas set request_percentage=500 --client-id *",
        "quotas set connection_creation_rate=900 --ip 10.1.2.3",
        (
            f"tokens create --out {cluster.directory}/security/token.properties --renewer anna "
            "--lifetime 36000d"
        ),
        "configs set broker default message.max.bytes=2000000",
        "configs set broker 1 log.cleaner.backoff.ms=2000",
        "configs set group new consumer.session.timeout.ms=50000",
        "configs set client-metrics m1 interval.ms=60000 metrics=org.apache.kafka.producer.",
    ):
        cluster.run(*line.split())
    cluster.run(
        "quotas", "set", "producer_byte_rate=7000000", "--user", "anna", "--client-id", "a b"
    )


def open_transaction(cluster: StoredCluster) -> tuple[Producer, Consumer]:
    """Begin a transaction and leave it open. It stays open as long as its clients live."""
    member = joined(cluster, "tx-group")
    producer = cluster.produce(
        "open",
        records(20, "never committed"),
        transactional_id="tx-open",
        transaction_timeout_ms=60_000,
    )
    producer.send_offsets_to_transaction(
        [TopicPartition("codecs", 0, 99)], member.consumer_group_metadata(), TIMEOUT_S
    )
    return producer, member


def main() -> None:
    here = Path(__file__).parent
    commit = subprocess.run(
        ["git", "rev-parse", "--short=7", "HEAD"],
        cwd=here,
        capture_output=True,
        text=True,
        check=True,
    ).stdout.strip()
    directory = Path(tempfile.mkdtemp()) / f"data-{commit}"
    with StoredCluster(
        directory,
        "--nodes",
        "1",
        "--secure",
        *(word for name, value in SETTINGS.items() for word in ("--set", f"{name}={value}")),
    ) as cluster:
        fill_topics(cluster)
        fill_groups(cluster)
        fill_transactions(cluster)
        fill_access(cluster)
        time.sleep(3)  # For the cleaner, and a snapshot of the metadata.
        expected = cluster.state()
        clients = open_transaction(cluster)
        expected |= {
            "uncommitted": cluster.logs("read_uncommitted"),
            "transactions": sorted([*expected["transactions"], "tx-open"]),
        }
        (directory / "expected.json").write_text(
            json.dumps(expected, indent=1, sort_keys=True), encoding="utf-8"
        )
    for properties in directory.glob("node-*/server.properties"):  # `--set` is for one start only.
        with properties.open("a", encoding="utf-8") as file:
            file.writelines(f"{name}={value}\n" for name, value in SETTINGS.items())
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        archive.add(directory, directory.name)
    target = here / f"{commit}.tar.zst"
    target.write_bytes(bytes(cramjam.zstd.compress(packed.getvalue(), level=19)))
    print(f"{target}: {target.stat().st_size:,} bytes")
    del clients
    os._exit(0)  # The clients would try to end their transaction.


if __name__ == "__main__":
    main()
