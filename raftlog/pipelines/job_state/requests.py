"""Writes and reads the requests to a job. control.py sends them, and waits for the result.

A request is one record with the key `request` in the job's topic. Only the newest one holds, and
compaction keeps it. A report says how far its job has read, so nobody reads the whole topic.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec

from raftlog.base.errors import RaftlogError
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import BatchHeader, Compression, Record, iterate_batches
from raftlog.clients.admin.queries.fetch import fetch_partitions
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .own_topics import records_in
from .reports import Checkpoint, Request
from .status import KEY as STATUS_KEY
from .status import LAST_RECORDS_MAX, LIMITS, job_topic, stored_status

KEY: Final = b"request"
# More records after the last report would hide it from readers.
UNANSWERED_MAX: Final = LAST_RECORDS_MAX - 4


class Requests:
    """The requests in the topic of one job. All methods raise ClientError and RaftlogError."""

    def __init__(self, brokers: Brokers, name: str) -> None:
        self.checkpoint = Checkpoint()
        self.newest: Request | None = None  # A copy from another cluster may follow a newer one.
        self._brokers = brokers
        self._name = name
        self._partition = PartitionClient(brokers, TopicPartition(job_topic(name), 0))
        self._leader: int | None = None

    def add(self, request: Request) -> None:
        record = Record(0, int(time.time() * 1000), KEY, msgspec.json.encode(request))
        self._partition.write([record], Compression.NONE)

    def is_full(self) -> bool:
        offsets = self._partition.offsets()[-UNANSWERED_MAX:]
        return all(each.key != STATUS_KEY for each in records_in(self._partition.batches(offsets)))

    def catch_up(self) -> None:
        """Read from the checkpoint of the last report to the end."""
        last = None
        with suppress(RaftlogError):  # An unreadable batch only costs the shortcut.
            last = stored_status(self._brokers, self._name)
        kept = self._partition.offsets()
        if last is not None and last.run.checkpoint.end <= kept.stop:
            self.checkpoint = last.run.checkpoint
            self.newest = self.checkpoint.request
        self._read(self._partition.batches(range(max(self.checkpoint.end, kept.start), kept.stop)))
        self.checkpoint = Checkpoint(self.checkpoint.request, max(self.checkpoint.end, kept.stop))

    def poll(self, wait_s: float) -> None:
        """Wait for the next records, with one fetch."""
        key = self._partition.name
        fetched = fetch_partitions(
            self._brokers,
            {key: self.checkpoint.end},
            LIMITS._replace(wait_ms=int(wait_s * 1000)),
            retry_s=0,
            leaders=None if self._leader is None else {key: self._leader},
        )[key]
        if isinstance(fetched, ClientError):
            raise fetched
        self._leader = fetched.leader
        self._read(iterate_batches(fetched.data))

    def _read(self, batches: Iterable[tuple[BatchHeader, memoryview]]) -> None:
        for header, batch in batches:
            last = self.checkpoint.request
            with suppress(RaftlogError):  # Another program's batch must not block the job.
                for record in records_in([(header, batch)]):
                    last = request_in(record) or last
            self.newest = newest_of(self.newest, last)
            self.checkpoint = Checkpoint(last, header.end_offset)


def request_in(record: Record) -> Request | None:
    if record.key == KEY:
        with suppress(ValueError, msgspec.MsgspecError, RecursionError):
            return msgspec.json.decode(record.value or b"", type=Request)
    return None


def newest_of(*requests: Request | None) -> Request | None:
    return max(filter(None, requests), default=None)
