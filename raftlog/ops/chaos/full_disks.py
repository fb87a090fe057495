"""The work of a chaos run on disks that its records have filled: groups, transactions and a queue.

It has topics and groups of its own, so the history of the other clients stays whole.
"""

from __future__ import annotations

import logging
import os
import shlex
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any, Final

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Compression, Record
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.admin.queries.topics import create_if_missing
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.admin import RecordAdmin
from raftlog.ops.doctor.diagnosis import diagnose_cluster
from raftlog.ops.doctor.health import health_reports

MIB: Final = 1024 * 1024
DISK_BYTES: Final = 80 * MIB
SIZE_STEP_BYTES: Final = 64 * 1024  # Each further node's disk is larger by this much.
MARGIN_BYTES: Final = DISK_BYTES // 10
FULL_BYTES: Final = MARGIN_BYTES * 9 // 10  # What is free when producers have just been refused.
BALLAST: Final = "chaos-ballast"
BALLAST_BYTES: Final = 3 * MARGIN_BYTES  # So the advice can leave all other topics alone.
RECORD_BYTES: Final = MIB // 4
QUEUE: Final = "chaos-queue"
WORKERS: Final = "chaos-workers"
JOBS_PER_STEP: Final = 200
STEPS_MAX: Final = 10  # The queue has jobs for this many calls of `write_state`.
# Long metadata only saves time. Small commits add up in the same way.
METADATA: Final = "m" * 4000
PARTITIONS: Final = 24
GROUP_COUNT: Final = 4
COMMITS_PER_TRANSACTION: Final = 5
TIMEOUT_S: Final = 60.0


class FullDiskWork:
    """`sleep` waits while the run continues. All methods raise ClientError."""

    def __init__(self, brokers: Brokers, sleep: Callable[[float], None]) -> None:
        self._brokers = brokers
        self._sleep = sleep
        self._offset = 0  # What the groups have committed last.

    def prepare(self) -> None:
        """Write the records that fill the disks, and the jobs of the queue."""
        configs = {"segment.bytes": str(MIB)}
        for topic, partitions in (BALLAST, PARTITIONS), (QUEUE, 1):
            if error := create_if_missing(
                self._brokers, topic, partitions=partitions, configs=configs
            ):
                raise error
        self._write(QUEUE, b"job", count=JOBS_PER_STEP * STEPS_MAX)
        for _ in range(BALLAST_BYTES // RECORD_BYTES):
            self.write_ballast()
            self._sleep(0)

    def write_ballast(self) -> None:
        self._write(BALLAST, os.urandom(RECORD_BYTES))

    def _write(self, topic: str, value: bytes, *, count: int = 1) -> None:
        now_ms = time.time_ns() // 10**6
        records = [Record(number, now_ms, None, value) for number in range(count)]
        PartitionClient(self._brokers, TopicPartition(topic, 0)).write(records, Compression.NONE)

    def full_nodes(self) -> set[int]:
        """Return the nodes that say that they refuse producers."""
        with suppress(ClientError):
            reports = health_reports(self._brokers)
            return {node_id for node_id, report in reports.items() if report.full_directories}
        return set()

    def write_state(self) -> int:
        """Commit offsets that take more than the margin, also in transactions, and finish jobs.

        Returns the bytes of the commits.
        """
        from confluent_kafka import KafkaException

        try:
            size_bytes = self._commit_offsets()
        except KafkaException as error:
            raise ClientError(f"a commit has failed: {error}") from None
        self._finish_jobs()
        return size_bytes

    def _commit_offsets(self) -> int:
        from confluent_kafka import Consumer, Producer

        common = {
            "bootstrap.servers": self._brokers.session.addresses_text,
            "logger": logging.getLogger("chaos"),
        }
        groups = [Consumer(common | {"group.id": f"chaos-state-{n}"}) for n in range(GROUP_COUNT)]
        producer = Producer(common | {"transactional.id": "chaos-state"})
        size_bytes = 0
        try:
            producer.init_transactions(TIMEOUT_S)
            while size_bytes <= MARGIN_BYTES:
                self._offset += 1
                self._commit(groups[self._offset % GROUP_COUNT], producer)
                size_bytes += PARTITIONS * len(METADATA)
                self._sleep(0)
        finally:
            for group in groups:
                group.close()
        return size_bytes

    def _commit(self, group: Any, producer: Any) -> None:
        """Commit the next offset, and check that the group has it. Raises KafkaException."""
        from confluent_kafka import TopicPartition as Position

        offsets = [Position(BALLAST, each, self._offset, METADATA) for each in range(PARTITIONS)]
        if self._offset % COMMITS_PER_TRANSACTION:
            self._patiently(lambda: group.commit(offsets=offsets, asynchronous=False))
        else:
            producer.begin_transaction()
            metadata = group.consumer_group_metadata()
            producer.send_offsets_to_transaction(offsets, metadata, TIMEOUT_S)
            producer.commit_transaction(TIMEOUT_S)
        [found] = self._patiently(lambda: group.committed([Position(BALLAST, 0)], TIMEOUT_S))
        if found.offset != self._offset:
            raise ClientError(f"a group has committed {self._offset}, but has {found.offset}")

    def _patiently(self, call: Callable[[], Any]) -> Any:
        """Repeat a call as an application does. librdkafka gives up after a few attempts."""
        from confluent_kafka import KafkaException

        deadline_s = time.monotonic() + TIMEOUT_S
        while True:
            try:
                return call()
            except KafkaException:
                if time.monotonic() >= deadline_s:
                    raise
                self._sleep(0.2)

    def _finish_jobs(self) -> None:
        admin = connect(RecordAdmin, self._brokers)
        with closing(admin.consume(QUEUE, share_group=WORKERS, count=JOBS_PER_STEP)) as jobs:
            count = sum(1 for _ in jobs)
        if count < JOBS_PER_STEP:
            raise ClientError(f"the queue has given out {count} of {JOBS_PER_STEP} jobs")

    def advice(self) -> list[list[str]]:
        """Return the arguments of the commands with which `raftlog doctor` wants to free disks."""
        findings = diagnose_cluster(self._brokers.session)
        commands = (
            fix.command
            for finding in findings
            if finding.check == "disk-space"
            for fix in finding.fixes
        )
        return [shlex.split(command)[1:] for command in dict.fromkeys(commands)]
