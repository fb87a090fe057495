"""A cluster that runs on stored data.

It is started as its user would start it. The tests read everything that later releases must keep.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import subprocess
import sys
import tarfile
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

import cramjam
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition

from raftlog.ops.local.ports import free_ports
from tests.in_process import run_here

TIMEOUT_S = 120
PAUSE_S = 0.1
PORTS_PER_NODE = 3
COMMAND = (sys.executable, "-m", "raftlog_cli")
ENVIRONMENT = {
    name: value for name, value in os.environ.items() if not name.startswith(("RAFTLOG_", "KAFKA_"))
}


def unpack(archive: Path, place: Path) -> Path:
    """Return the directory that was in an archive."""
    with tarfile.open(
        fileobj=io.BytesIO(bytes(cramjam.zstd.decompress(archive.read_bytes())))
    ) as packed:
        packed.extractall(place)
    (directory,) = place.iterdir()
    return directory


def reduced(found: Any, expected: Any) -> Any:
    """Return a document without the fields that later releases have added."""
    if isinstance(found, dict) and isinstance(expected, dict):
        return {
            name: reduced(value, expected[name])
            for name, value in found.items()
            if name in expected
        }
    if isinstance(found, list) and isinstance(expected, list) and len(found) == len(expected):
        return list(map(reduced, found, expected, strict=True))
    return found


def ask_registry(url: str, body: object = None) -> list[Any]:
    """Return the status and the answer of the registry, or its error code."""
    request = urllib.request.Request(url, None if body is None else json.dumps(body).encode())
    request.add_header("Content-Type", "application/json")
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
            request, timeout=TIMEOUT_S
        ) as answer:
            return [answer.status, json.load(answer)]
    except urllib.error.HTTPError as error:
        with error:
            return [error.code, json.load(error).get("error_code")]
    except OSError:
        return [0, None]


class StoredCluster:
    """`raftlog up` on a directory. A context manager."""

    def __init__(self, directory: Path, *arguments: str) -> None:
        self.directory = directory
        self._arguments = arguments

    def __enter__(self) -> Self:
        command = [
            *COMMAND,
            "up",
            "--dir",
            str(self.directory),
            "--base-port",
            str(free_ports(PORTS_PER_NODE)[0]),
            *self._arguments,
        ]
        self._process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, env=ENVIRONMENT
        )
        assert self._process.stdout is not None
        for line in self._process.stdout:
            ready = re.search(r"bootstrap servers: ([\w.:,]+)", line)
            if ready:
                self.bootstrap_servers = ready[1]
                return self
        raise AssertionError(f"raftlog up ended with {self._process.wait()}")

    def __exit__(self, *error: object) -> None:
        self._process.terminate()
        self._process.communicate(timeout=TIMEOUT_S)

    def client_settings(self, **changes: Any) -> dict[str, Any]:
        """Return the administrator's settings for confluent-kafka.

        Underscores in the names of `changes` stand for dots.
        """
        login = dict(
            re.findall(
                r"^(sasl\.\w+)=(.*)$",
                (self.directory / "security" / "admin.conf").read_text(encoding="utf-8"),
                re.MULTILINE,
            )
        )
        settings = {
            "bootstrap.servers": self.bootstrap_servers,
            "security.protocol": "SASL_SSL",
            "log_level": 0,
            **login,
        }
        settings["ssl.ca.location"] = str(self.directory / "security" / "ca.pem")
        return settings | {name.replace("_", "."): value for name, value in changes.items()}

    def run(self, *arguments: object, login: str = "admin", text: str = "") -> str:
        """Run a `raftlog` command with the client properties `login`, and return its output."""
        config = self.directory / "security" / f"{login}.properties"
        options = ["-b", self.bootstrap_servers, "--client-config", str(config), "--timeout", "60"]
        output, _ = run_here(*options, *map(str, arguments), stdin=text)
        return output

    def documents(self, *arguments: object) -> Any:
        """Return what a command prints with --json."""
        return json.loads(self.run("--json", *arguments))

    def produce(self, topic: str, records: Sequence[dict[str, Any]], **settings: Any) -> Producer:
        """Send these records, and wait until all are acknowledged.

        With a `transactional_id`, begin a transaction for them.
        """
        failed: list[KafkaError] = []
        producer = Producer(self.client_settings(**settings))
        if "transactional_id" in settings:
            producer.init_transactions(TIMEOUT_S)
            producer.begin_transaction()
        for record in records:
            producer.produce(
                topic,
                **record,
                on_delivery=lambda error, _: failed.append(error) if error else None,
            )
        assert producer.flush(TIMEOUT_S) == 0, failed
        assert not failed, failed
        return producer

    def logs(self, isolation: str) -> dict[str, dict[str, Any]]:
        """Return the start, the end and a digest of the records of each partition."""
        settings = self.client_settings(
            group_id="reader",
            enable_auto_commit=False,
            enable_partition_eof=True,
            auto_offset_reset="error",
            fetch_wait_max_ms=50,  # The reader waits this long at the end of each partition.
        )
        consumer = Consumer(settings | {"isolation.level": isolation, "check.crcs": True})
        found = {}
        for name, topic in consumer.list_topics(timeout=TIMEOUT_S).topics.items():
            for partition in () if name.startswith("__") else topic.partitions:
                start, end = ends_of(consumer, TopicPartition(name, partition))
                records = (
                    read(consumer, TopicPartition(name, partition, start)) if end > start else []
                )
                digest = hashlib.sha256(repr(records).encode()).hexdigest()
                found[f"{name}-{partition}"] = {
                    "start": start,
                    "end": end,
                    "count": len(records),
                    "sha256": digest,
                }
        consumer.close()
        return found

    def groups(self) -> dict[str, Any]:
        """Return the type and the committed offsets of each group."""
        found = {}
        for listed in self.documents("groups", "list"):
            group = self.documents("groups", "describe", listed["group"])
            committed = sorted(
                [each["topic"], each["partition"], each["committed"]]
                for each in group["partitions"]
            )
            found[listed["group"]] = {"type": group["type"], "committed": committed}
        return found

    def state(self) -> dict[str, Any]:
        """Return all that must be the same in each later release."""
        topics = [
            self.documents("topics", "describe", topic["topic"])
            for topic in self.documents("topics", "list")
        ]
        described = (("broker", "default"), ("group", "new"), ("client-metrics", "m1"))
        return {
            "uncommitted": self.logs("read_uncommitted"),
            "topics": {
                topic["topic"]: {"topic": topic["topic"], "configs": topic["configs"]}
                for topic in topics
            },
            "groups": self.groups(),
            **{
                what: self.documents(what, "list") for what in ("acls", "quotas", "users", "tokens")
            },
            "transactions": sorted(
                each["transaction"] for each in self.documents("transactions", "list")
            ),
            **{
                f"configs of {kind} {name}": self.documents("configs", "get", kind, name)
                for kind, name in described
            },
        }


def ends_of(consumer: Consumer, partition: TopicPartition) -> tuple[int, int]:
    """Return the first offset and the end. After a start, the leaders may still be changing."""
    while True:
        try:
            return consumer.get_watermark_offsets(partition, timeout=TIMEOUT_S)
        except KafkaException as error:
            if error.args[0].code() not in (
                KafkaError.NOT_LEADER_FOR_PARTITION,
                KafkaError.OFFSET_NOT_AVAILABLE,
            ):
                raise
            time.sleep(PAUSE_S)


def read(consumer: Consumer, start: TopicPartition) -> list[Any]:
    """Return the records of a partition from an offset to its end."""
    consumer.assign([start])
    records: list[Any] = []
    while True:
        message = consumer.poll(TIMEOUT_S)
        assert message is not None, f"{start} can't be read to its end"
        if message.error():
            assert message.error().code() == KafkaError._PARTITION_EOF, message.error()
            return records
        records.append(
            (
                message.offset(),
                message.timestamp(),
                message.key(),
                message.value(),
                message.headers(),
            )
        )
