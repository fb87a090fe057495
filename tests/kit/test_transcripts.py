"""A transcript shows what clients did, and can be replayed against another cluster."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ResourceType,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)

from raftlog.base.protocol.apis import ApiKey
from raftlog.testing import Cluster, Transcript

TIMEOUT_S = 60
COUNT = 10


@pytest.fixture(scope="module")
def transcript() -> Transcript:
    """What a program has done that copies records in transactions."""
    with Cluster() as cluster:
        common = {"bootstrap.servers": cluster.bootstrap_servers}
        cluster.create_topic("orders", partitions=3)
        cluster.create_topic("bills")
        with (
            cluster.lose_response("Produce", times=1),
            cluster.fail("InitProducerId", error="COORDINATOR_LOAD_IN_PROGRESS", times=1),
        ):
            producer = Producer({**common, "enable.idempotence": True})
            for number in range(COUNT):
                producer.produce("orders", f"order {number}", key=str(number))
            assert producer.flush(TIMEOUT_S) == 0
        copier = Producer({**common, "transactional.id": "copier"})
        copier.init_transactions()
        consumer = Consumer(
            {
                **common,
                "group.id": "billing",
                "auto.offset.reset": "earliest",
                "enable.auto.commit": False,
            }
        )
        consumer.subscribe(["orders"])
        for number, order in enumerate(consumer.consume(COUNT, TIMEOUT_S)):
            copier.begin_transaction()
            copier.produce("bills", order.value())
            copier.flush(TIMEOUT_S)  # Otherwise an abort may come before the record is sent.
            copier.send_offsets_to_transaction(
                consumer.position(consumer.assignment()), consumer.consumer_group_metadata()
            )
            copier.abort_transaction() if number % 3 == 0 else copier.commit_transaction()
        consumer.close()
        reader = Consumer({**common, "group.id": "reading", "auto.offset.reset": "earliest"})
        reader.subscribe(["bills"])
        assert len(reader.consume(COUNT * 2 // 3 - 1, TIMEOUT_S)) == COUNT * 2 // 3 - 1
        reader.close()
        return cluster.transcript()


def test_it_can_be_read(transcript: Transcript) -> None:
    text = str(transcript)
    for part in (
        "CreateTopics orders partitions 3 → orders partitions 3",
        "no response [response lost]",
        "InitProducerId → COORDINATOR_LOAD_IN_PROGRESS [refused]",
        "JoinGroup group billing → MEMBER_ID_REQUIRED",
        "SyncGroup group billing generation 1 → orders-0, orders-1, orders-2",
        "Fetch bills-0 from 0 → bills-0 ",
        "commit no → ok",
    ):
        assert part in text


def test_repeated_polls_share_a_line(transcript: Transcript) -> None:
    poll = next(exchange for exchange in transcript.exchanges if exchange.api_key == ApiKey.FETCH)
    creation = next(
        exchange for exchange in transcript.exchanges if exchange.api_key == ApiKey.CREATE_TOPICS
    )
    polls, between = str(Transcript([poll, poll, creation, poll])).splitlines()
    assert "Fetch" in polls
    assert polls.endswith("(3 times)")
    assert "CreateTopics" in between


def test_another_cluster_answers_the_same_unless_something_has_changed(
    transcript: Transcript, tmp_path: Path
) -> None:
    path = tmp_path / "saved.jsonl"
    transcript.save(path)
    loaded = Transcript.load(path)
    assert str(loaded) == str(transcript)
    with Cluster() as other:
        assert loaded.replay(other.bootstrap_servers) == []
        other.reset()
        with other.fail("Produce", topic="bills", error="INVALID_RECORD", times=1):
            first = loaded.replay(other.bootstrap_servers)[0]
        assert (first.request, first.recorded, first.answer) == (
            "Produce transactional id copier acks all, bills-0 1 record",
            "bills-0 offset 0",
            "bills-0 INVALID_RECORD offset -1",
        )
        other.reset()
        other.create_topic("orders", partitions=3)
        command = [
            sys.executable,
            "-m",
            "raftlog.testing.transcripts",
            str(path),
            other.bootstrap_servers,
        ]
        # It takes a while, as on a busy machine.
        with other.fail("AddPartitionsToTxn", error="CONCURRENT_TRANSACTIONS", times=20):
            printed = subprocess.run(command, capture_output=True, text=True, check=False)
        assert printed.returncode == 1
        assert printed.stdout.startswith(
            "CreateTopics orders partitions 3\n  recorded: orders partitions 3\n"
            "  now:      orders TOPIC_ALREADY_EXISTS"
        )
        assert printed.stdout.endswith(f"1 of {len(loaded.exchanges)} answers differ\n")


def test_passwords_are_not_recorded(raftlog_cluster: Cluster, tmp_path: Path) -> None:
    admin = AdminClient({"bootstrap.servers": raftlog_cluster.bootstrap_servers})
    user = UserScramCredentialUpsertion(
        "ann", ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096), b"secret"
    )
    admin.alter_user_scram_credentials([user])["ann"].result(TIMEOUT_S)
    entry = ConfigEntry(
        "ssl.keystore.password", "secret", incremental_operation=AlterConfigOpType.SET
    )
    broker = ConfigResource(ResourceType.BROKER, "1", incremental_configs=[entry])
    admin.incremental_alter_configs([broker])[broker].exception(TIMEOUT_S)
    transcript = raftlog_cluster.transcript()
    for api in ("AlterUserScramCredentials v0", "IncrementalAlterConfigs v1"):
        assert f"{api}: not recorded" in str(transcript)
    transcript.save(tmp_path / "saved.jsonl")
    saved = (tmp_path / "saved.jsonl").read_text().splitlines()
    assert sum('"request": null, ' in line and '"response": null' in line for line in saved) == 2
