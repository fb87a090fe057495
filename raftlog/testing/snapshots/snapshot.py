"""Prepared topics for tests: fill a cluster once, and begin each test with the same records.

    with Cluster() as cluster:
        fill(cluster)
        prepared = cluster.snapshot()

    with Cluster.restore(prepared) as cluster:
        ...

A snapshot can also be taken from any Kafka cluster, and be saved in a file:

    snapshot = Snapshot.of("staging:9092", topics=["orders", "audit-*"], newest=10_000)
    snapshot.save("tests/orders.snapshot")
"""

from __future__ import annotations

import asyncio
import json
import os
import zipfile
import zlib
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from typing import Any, Final, Self

from raftlog.base.errors import ApiError, RaftlogError
from raftlog.base.protocol.batches import verify
from raftlog.clients.connection.login import ClientLogin
from raftlog.node.core.controller.topics import check_topic_name
from raftlog.node.core.coordinators.groups.offsets import TopicOffset
from raftlog.node.network.peer_login import PeerLogin
from raftlog.testing.host.running import RunningCluster
from raftlog.testing.snapshots.copying import ClusterCopy, PartitionCopy, TopicCopy, copy_cluster

FORMAT: Final = "raftlog snapshot"
VERSION: Final = 1  # Grows when an older raftlog could not read the file.
CONTENTS: Final = "snapshot.json"


class Snapshot:
    """Topics with their configs and records, and the offsets that groups have committed on them.

    It never changes.

    Offsets, timestamps, headers and compression are kept. Records of transactions that were open
    are left out.
    """

    def __init__(self, content: ClusterCopy, time: datetime | None = None) -> None:
        self.content = content
        self.time = time or datetime.now(UTC)  # When it was made.

    def __repr__(self) -> str:
        return f"<Snapshot of {', '.join(self.content.topics) or 'no topics'}>"

    @classmethod
    def of(
        cls,
        bootstrap_servers: str,
        topics: Iterable[str] = ("*",),
        *,
        newest: int | None = None,
        client_settings: Mapping[str, Any] | None = None,
    ) -> Self:
        """Copy topics from a Kafka cluster.

        Args:
            bootstrap_servers: The address of the cluster.
            topics: Names, or patterns like `audit-*`.
            newest: Copy at most this many of the last records of each partition.
            client_settings: How to log in, with the names of Kafka's Java client or of librdkafka.

        Raises:
            RaftlogError: The cluster can't be read, or a name or pattern matches no topic.
        """
        patterns = [topics] if isinstance(topics, str) else topics
        settings = {name: str(value) for name, value in (client_settings or {}).items()}
        login = ClientLogin(settings).for_peers()
        # Use another thread: the caller's may already run an event loop, as in a notebook.
        with ThreadPoolExecutor(1) as thread:
            copying = copy_cluster(bootstrap_servers, patterns, newest=newest, login=login)
            return cls(thread.submit(asyncio.run, copying).result())

    @classmethod
    def of_running(cls, cluster: RunningCluster, topics: Iterable[str], time: datetime) -> Self:
        """See `Cluster.snapshot`."""
        settings = cluster.running_nodes[0].settings
        login = PeerLogin(settings, settings.inter_broker_listener_name)
        return cls(cluster.call(copy_cluster(cluster.bootstrap_servers, topics, login=login)), time)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write the snapshot to a zip file, with one Kafka segment file for each partition."""
        topics, offsets = self.content
        contents = {
            "format": FORMAT,
            "version": VERSION,
            "topics": {
                name: {
                    "configs": topic.configs,
                    "start_offsets": [each.start_offset for each in topic.partitions],
                }
                for name, topic in topics.items()
            },
            "offsets": offsets,
            "time": self.time.isoformat(),
        }
        with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr(CONTENTS, json.dumps(contents, indent=1))
            for name, topic in topics.items():
                for index, partition in enumerate(topic.partitions):
                    archive.writestr(_file_name(name, index), partition.batches)

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Self:
        """Read a snapshot from a file.

        Raises:
            RaftlogError: The file can't be read, is damaged, or has an unknown version.
        """
        try:
            with zipfile.ZipFile(path) as archive:
                contents = json.loads(archive.read(CONTENTS))
                if contents["format"] != FORMAT or contents["version"] != VERSION:
                    raise RaftlogError(
                        f"{path} has version {contents['version']}; "
                        f"this raftlog reads version {VERSION}: make the snapshot again"
                    )
                time = datetime.fromisoformat(contents["time"])
                topics = {
                    name: _read_topic(archive, name, topic)
                    for name, topic in contents["topics"].items()
                }
            offsets = {
                group: [TopicOffset(*offset) for offset in found]
                for group, found in contents["offsets"].items()
            }
        except OSError as error:
            raise RaftlogError(f"{path} can't be read: {error.strerror or error}") from None
        except (
            zipfile.BadZipFile,
            zlib.error,
            EOFError,
            ApiError,
            LookupError,
            TypeError,
            ValueError,
            AttributeError,
        ) as error:
            raise RaftlogError(f"{path} is damaged, or not a snapshot: {error}") from None
        return cls(ClusterCopy(topics, offsets), time)


def _file_name(topic: str, partition: int) -> str:
    return f"{topic}-{partition}.log"


def _read_topic(archive: zipfile.ZipFile, name: str, topic: Mapping[str, Any]) -> TopicCopy:
    """Read a topic's partitions from the zip file, and verify every batch."""
    check_topic_name(name)
    partitions = []
    for index, start_offset in enumerate(topic["start_offsets"]):
        batches = archive.read(_file_name(name, index))
        position = 0
        while position < len(batches):
            position += verify(batches, position).size_bytes
        partitions.append(PartitionCopy(int(start_offset), batches))
    return TopicCopy({str(key): str(value) for key, value in topic["configs"].items()}, partitions)
