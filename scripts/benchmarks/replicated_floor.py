"""A baseline: the minimum work of one Python process for each replica, for a write with acks=all.

The leader checks the CRC, appends, and answers the parked fetches from memory. Each follower checks
the CRC, appends, and sends its next fetch in the same callback. The leader answers the producer in
the callback of the second fetch. There are no epochs, indexes or sessions.

A floor that flushes does so on its event loop, which costs the least CPU time. The leader flushes
once for all batches of a turn of the loop, while the followers flush theirs, unless they share its
disk. Like a node, it flushes a copy in a journal: overwriting a file is quicker than extending one.

A fetch contains only the number of batches that the follower has. A response contains only batches.
All batches have the same size.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from mmap import PAGESIZE
from pathlib import Path
from struct import Struct
from typing import Final, cast

from raftlog.base.protocol.batches import CRC_START
from raftlog.base.protocol.checksum import crc32c
from raftlog.base.protocol.produce import ProducedPartition, encode_produce_response
from raftlog.base.system.files import sync_data
from raftlog.base.system.loops import new_fast_loop
from raftlog.ops.local.ports import HOST, free_ports

TAIL_BYTES: Final = 3  # A produce request has three empty lists of tagged fields after its batch.
COUNT: Final = Struct(">q")
JOURNAL_BYTES: Final = 8 * 1024 * 1024


def require_intact(batch: bytes) -> None:
    if crc32c(batch[CRC_START:]) != int.from_bytes(batch[CRC_START - 4 : CRC_START], "big"):
        raise ValueError("a batch has a wrong CRC")


class Files:
    """The log of one replica, and its journal if it flushes."""

    def __init__(self, path: str, *, flushes: bool) -> None:
        self.flushes = flushes
        self._log = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND)
        self._journal = os.open(f"{path}.journal", os.O_RDWR | os.O_CREAT)
        self._journal_at = 0
        self._unflushed: list[bytes] = []
        for _ in range(JOURNAL_BYTES // PAGESIZE if flushes else 0):
            os.write(self._journal, bytes(PAGESIZE))
        sync_data(self._journal)

    def append(self, records: bytes) -> None:
        os.write(self._log, records)
        if self.flushes:
            self._unflushed.append(records)

    def flush(self) -> None:
        self._journal_at += os.pwrite(self._journal, b"".join(self._unflushed), self._journal_at)
        self._journal_at %= JOURNAL_BYTES
        self._unflushed.clear()
        sync_data(self._journal)


class Peer(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.write = cast(asyncio.Transport, transport).write
        self.pending = b""


class Leader:
    """The log, the followers, and the producers that wait."""

    def __init__(self, files: Files, batch_bytes: int, topic: str) -> None:
        response = encode_produce_response(12, 0, [(topic, [ProducedPartition(0, 0)])])
        self.length = len(response).to_bytes(4, "big")
        self.rest = response[4:]
        self.files = files
        self.batch_bytes = batch_bytes
        self.flushes = files.flushes
        self.count = 0
        self.flushed_count = 0
        self.replicas: list[Replica] = []
        # The count of batches that a response waits for, its connection, and the response.
        self.waiting: deque[tuple[int, Peer, bytes]] = deque()

    def flush(self) -> None:
        if self.flushed_count < self.count:
            self.files.flush()
            self.flushed_count = self.count
            self.acknowledge()

    def acknowledge(self) -> None:
        own_count = self.flushed_count if self.flushes else self.count
        high_watermark = min([own_count] + [replica.count for replica in self.replicas])
        waiting = self.waiting
        while waiting and waiting[0][0] <= high_watermark:
            _, producer, response = waiting.popleft()
            producer.write(response)


class Producer(Peer):
    """The leader's end of a producer's connection."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self._loop = asyncio.get_running_loop()

    def data_received(self, data: bytes) -> None:
        leader = self._leader
        data = self.pending + data
        batches = []
        responses = []
        at = 0
        while len(data) >= (end := at + 4 + int.from_bytes(data[at : at + 4], "big")):
            batch = data[end - TAIL_BYTES - leader.batch_bytes : end - TAIL_BYTES]
            require_intact(batch)
            batches.append(batch)
            responses.append(leader.length + data[at + 8 : at + 12] + leader.rest)
            at = end
        self.pending = data[at:]
        if not batches:
            return
        records = b"".join(batches)
        leader.files.append(records)
        leader.count += len(batches)
        leader.waiting.append((leader.count, self, b"".join(responses)))
        for replica in leader.replicas:
            replica.unsent += records
            replica.send()
        if leader.flushes:
            self._loop.call_soon(leader.flush)
        elif not leader.replicas:
            leader.acknowledge()


class Replica(Peer):
    """The leader's end of a follower's connection."""

    def __init__(self, leader: Leader) -> None:
        self._leader = leader
        self.count = 0
        self.unsent = b""
        self._is_parked = True
        leader.replicas.append(self)
        print("connected", flush=True)

    def send(self) -> None:
        if self._is_parked and self.unsent:
            self._is_parked = False
            self.write(self.unsent)
            self.unsent = b""

    def data_received(self, data: bytes) -> None:
        (self.count,) = COUNT.unpack(data[-COUNT.size :])
        self._is_parked = True
        self.send()
        self._leader.acknowledge()


class Follower(Peer):
    """A follower's connection to the leader."""

    def __init__(self, files: Files, batch_bytes: int) -> None:
        self._files = files
        self._batch_bytes = batch_bytes
        self._count = 0

    def data_received(self, data: bytes) -> None:
        data = self.pending + data
        size = self._batch_bytes
        end = len(data) - len(data) % size
        for at in range(0, end, size):
            require_intact(data[at : at + size])
        self.pending = data[end:]
        self._files.append(data[:end])
        if self._files.flushes:
            self._files.flush()
        self._count += end // size
        self.write(COUNT.pack(self._count))


@contextmanager
def running_replicated_floor(
    topic: str, batch_bytes: int, *, replicas: int, flushes: bool, shares_flushes: bool
) -> Iterator[tuple[int, list[int]]]:
    """Run the processes. Yield the leader's port, and the process ids, the leader's first."""
    ports = free_ports(2)
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftlog-floor-"))

        def start(number: int) -> subprocess.Popen[bytes]:
            path = Path(directory, str(number))
            own_flushes = flushes and not (number and shares_flushes)
            arguments = (number, *ports, path, batch_bytes, topic, int(own_flushes))
            command = [sys.executable, "-P", __file__, *map(str, arguments)]
            process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(process.kill)
            return process

        leader = start(0)
        assert leader.stdout is not None
        leader.stdout.readline()  # Wait until the leader listens.
        followers = [start(number) for number in range(1, replicas)]
        for _ in followers:
            leader.stdout.readline()  # Wait until a follower has connected.
        yield ports[0], [process.pid for process in (leader, *followers)]


def main(
    number: str, port: str, inner_port: str, path: str, batch_bytes: str, topic: str, flushes: str
) -> None:
    files = Files(path, flushes=flushes == "1")
    loop = new_fast_loop()
    if int(number):
        follower = Follower(files, int(batch_bytes))
        loop.run_until_complete(loop.create_connection(lambda: follower, HOST, int(inner_port)))
    else:
        leader = Leader(files, int(batch_bytes), topic)
        loop.run_until_complete(loop.create_server(lambda: Replica(leader), HOST, int(inner_port)))
        loop.run_until_complete(
            loop.create_server(lambda: Producer(leader), HOST, int(port), backlog=1000)
        )
        print("listening", flush=True)
    loop.run_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
