"""Apache Kafka starts on a directory with mirror topics, and serves them at their offsets.

Needs java, and the jars of Kafka 4 in KAFKA_CLASSPATH.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition
from raftlog_cli.main import run

from raftlog.base.protocol.apis import ApiKey
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peers import PeerConnection
from tests.kafka_node import JAVA
from tests.ops.datadir.test_migration import prepare, running
from tests.simulation.cluster.mirror_runs import MIRROR_ID, batch_of, empty, produce_fields
from tests.simulation.cluster.records import Seen
from tests.waiting import eventually

pytestmark = pytest.mark.failover

FAR = 5_000_000_000
END = 2 * FAR
TOPICS = ("mirrored", "promoted")
CONFIGS = {"mirror.source": "elsewhere", "mirror.caught.up.ms": "5", "retention.ms": "-1"}
RECORDS = [Seen(FAR + delta, 1_500_000_000_000, b"key", b"%d" % delta) for delta in (0, 2, 9)]
TIMEOUT_S = 300


async def fill(settings: Mapping[str, str]) -> int:
    """Mirror both topics, and promote one. Return the node's port."""
    async with running(settings) as node:
        port = node.ports["PLAINTEXT"]
        peer = await PeerConnection.open(
            OsNetwork(), "127.0.0.1", port, client_id="test", timeout_ms=TIMEOUT_S * 1000
        )

        async def ask(api_key, version, fields):
            return await peer.request(api_key, fields, version=version, timeout_ms=TIMEOUT_S * 1000)

        configs = [{"name": name, "value": value} for name, value in CONFIGS.items()]
        batches = [
            *empty(0, FAR),
            batch_of(RECORDS[:2], spare=1),
            *empty(FAR + 4, FAR + 9),
            batch_of(RECORDS[2:], is_stamped=True),
            *empty(FAR + 10, END),
        ]
        for name in TOPICS:
            topic = {"name": name, "num_partitions": 1, "replication_factor": 1, "configs": configs}
            await ask(ApiKey.CREATE_TOPICS, 7, {"topics": [topic], "timeout": 60_000})
            fields = produce_fields(name, b"".join(batches), MIRROR_ID)
            async with asyncio.timeout(TIMEOUT_S):
                while True:  # The broker may not lead the new partition yet.
                    answer = await ask(ApiKey.PRODUCE, 9, fields)
                    if not answer.responses[0].partition_responses[0].error_code:
                        break
                    await asyncio.sleep(0.1)
        removal = {"name": "mirror.source", "value": None, "config_operation": 1}
        resource = {"resource_type": 2, "resource_name": "promoted", "configs": [removal]}
        await ask(ApiKey.INCREMENTAL_ALTER_CONFIGS, 1, {"resources": [resource]})
        peer.close()
    return port


def migrate(directory: Path, capsys: pytest.CaptureFixture[str]) -> dict:
    assert run(["--json", "migrate", "to-kafka", str(directory)]) == 0
    return json.loads(capsys.readouterr().out)


def test_migrate_names_the_mirror_topics(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    asyncio.run(fill(prepare(tmp_path / "node")))
    (note,) = (note for note in migrate(tmp_path / "node", capsys)["notes"] if "mirror" in note)
    assert "Kafka will not protect" in note
    assert ": mirrored." in note


@pytest.mark.long
@pytest.mark.skipif(
    shutil.which("java") is None or "KAFKA_CLASSPATH" not in os.environ,
    reason="Apache Kafka needs java and KAFKA_CLASSPATH",
)
def test_apache_kafka_serves_mirror_topics(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    port = asyncio.run(fill(prepare(tmp_path / "node")))
    java = (*JAVA, "-Xmx500m")
    settings = migrate(tmp_path / "node", capsys)["settings"]
    command = [*java, "-cp", os.environ["KAFKA_CLASSPATH"], "kafka.Kafka", settings]
    client = {"bootstrap.servers": f"127.0.0.1:{port}", "log_level": 0}
    with (tmp_path / "kafka.log").open("wb") as log:
        kafka = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    consumer = Consumer(client | {"group.id": "test", "enable.auto.commit": False})
    try:
        producer = Producer(client | {"enable.idempotence": True})
        for name in TOPICS:
            producer.produce(name, b"new", partition=0)
        eventually(lambda: kafka.poll() is not None or not producer.flush(1), timeout_s=TIMEOUT_S)
        assert kafka.poll() is None, f"see {tmp_path}/kafka.log"
        expected = [*((record.offset, record.value) for record in RECORDS), (END, b"new")]
        for name in TOPICS:
            consumer.assign([TopicPartition(name, 0, 0)])
            messages = consumer.consume(len(expected), TIMEOUT_S)
            assert [(message.offset(), message.value()) for message in messages] == expected
    finally:
        kafka.kill()
        kafka.wait()
        consumer.close()
