"""Kafka's `kafka-dump-log` reads the metadata log, its snapshots and `bootstrap.checkpoint`.

Needs java, and the jars of Kafka 4 in KAFKA_CLASSPATH (`org.apache.kafka:kafka_2.13` and its
dependencies).
"""

from __future__ import annotations

import os
import random
import re
import shutil
import subprocess
import uuid
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from raftlog.base.environment import SystemClock
from raftlog.base.slices import at_once
from raftlog.node.core.metadata.records import FeatureLevelRecord, TopicRecord, encode
from raftlog.node.quorum.disk.snapshots import write_bootstrap_checkpoint
from raftlog.node.quorum.engine.raft_state import Timing
from raftlog.node.quorum.messages import Sizes
from raftlog.node.quorum.states import CommittedBatch, Leadership
from raftlog.node.quorum.voter import Voter
from raftlog.node.quorum.voter_set import Address, Member, VoterSet
from raftlog.node.storage.disk.files import OsFiles
from tests.kafka_node import JAVA
from tests.released.test_requesters import SAMPLE

TOPICS = 30

pytestmark = pytest.mark.long


class Records:
    """A state machine that keeps the records."""

    def __init__(self) -> None:
        self.records: list[bytes] = []

    def apply(self, batch: CommittedBatch) -> None:
        self.records += batch.records

    def load_snapshot(
        self, records: Iterable[bytes], *, end_offset: int, epoch: int
    ) -> Iterator[None]:
        self.records = list(records)
        yield

    def take_snapshot(self) -> Iterable[bytes]:
        return list(self.records)

    def leadership_changed(self, leadership: Leadership) -> None: ...


def write_metadata(directory: Path) -> None:
    """Run a single voter that commits topics and takes snapshots in two epochs."""
    files = OsFiles()
    clock = SystemClock()
    write_bootstrap_checkpoint(
        files,
        str(directory),
        [encode(FeatureLevelRecord(name="metadata.version", feature_level=25))],
    )
    for epoch in (1, 2):
        voter = Voter(
            own=Member(1, uuid.UUID(int=1001), (Address("CONTROLLER", "127.0.0.1", 9093),)),
            voters=VoterSet.of([1]),
            files=files,
            directory=str(directory / "__cluster_metadata-0"),
            state_machine=Records(),
            send=lambda peer, message: None,
            now_s=lambda: clock.monotonic_ms() / 1000,
            wall_ms=clock.wall_ms,
            rng=random.Random(1),
            timing=Timing.of(1000),
            sizes=Sizes(snapshot_bytes=1500 if epoch == 1 else 10**6, segment_bytes=1000),
        )
        at_once(voter.open())
        voter.turn()
        for number in range(TOPICS):
            record = TopicRecord(name=f"topic-{epoch}-{number}", topic_id=uuid.uuid4())
            voter.propose([encode(record)], epoch=epoch, answer=lambda result: None)
            voter.turn()
        while voter.has_more_to_do:
            voter.turn()
        voter.close()


def dump(classpath: str, *paths: Path) -> str:
    command = [
        *JAVA,
        "-cp",
        classpath,
        "org.apache.kafka.tools.DumpLogSegments",
        "--cluster-metadata-decoder",
        "--files",
        ",".join(map(str, paths)),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert not re.search(
        "mismatch|corrupt|invalid|non-consecutive|error|could not", done.stdout, re.IGNORECASE
    ), done.stdout
    return done.stdout


def test_kafka_dump_log_decodes_the_metadata(tmp_path: Path) -> None:
    classpath = os.environ.get("KAFKA_CLASSPATH")
    if shutil.which("java") is None or not classpath:
        pytest.skip("kafka-dump-log needs java and KAFKA_CLASSPATH")
    write_metadata(tmp_path)
    log = tmp_path / "__cluster_metadata-0"
    segments = dump(classpath, *sorted(log.glob("*.log")))
    assert f'"name":"topic-2-{TOPICS - 1}"' in segments
    assert "LeaderChange" in segments
    snapshot = dump(classpath, max(log.glob("*.checkpoint")))
    assert "SnapshotHeader" in snapshot
    assert "SnapshotFooter" in snapshot
    assert '"name":"topic-1-0"' in snapshot
    with_clients = dump(classpath, SAMPLE)
    assert '"type":"NO_OP_RECORD"' in with_clients
    assert '"type":"REMOVE_TOPIC_RECORD"' in with_clients
    bootstrap = dump(classpath, tmp_path / "bootstrap.checkpoint")
    assert "metadata.version" in bootstrap
