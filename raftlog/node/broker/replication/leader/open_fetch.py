"""The state of one fetch, from its arrival to its response."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, cast

from raftlog.base.environment import FileRange, Records
from raftlog.base.errors import (
    ErrorCode,
)
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.leader.read_turns import (
    SMALL_READ_BYTES,
)
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.purgatory import Waiter
from raftlog.node.broker.replication.partitions.read_types import Connection, Fetched, FetchLimits

NOT_READ: Final = Fetched(ErrorCode.none)


class Fetch(Waiter):
    """One fetch.

    `results` has one entry for each target. Targets whose index is in `stale` are read again before
    the response.
    """

    __slots__ = (
        "_resume",
        "encode",
        "held_back",
        "is_cut_short",
        "limits",
        "partitions",
        "results",
        "targets",
    )

    def __init__(
        self, limits: FetchLimits, targets: Sequence[FetchTarget], resume: Callable[[Fetch], None]
    ) -> None:
        """`resume` is called when a parked fetch has enough new records, or its wait ends."""
        super().__init__(limits)
        self.limits = limits
        self.targets = targets
        self.partitions: list[Partition | None] = [None] * len(targets)
        self.results: list[Fetched] = [NOT_READ] * len(targets)
        # Indexes of throttled targets. New data there does not end the wait.
        self.held_back: set[int] = set()
        self.is_cut_short = False  # There are more records, but no memory for them.
        self._resume = resume
        self.encode: Callable[[Any], Any] | None = None  # See `SessionRequest.encode`.

    def begun(self) -> None:
        """Called when every target was read once."""

    def response(self) -> Any:
        """Return the response, made of `results`. Called once."""
        return self.results

    def finish(self) -> None:
        """Give the response to the future, unless that has ended already."""
        future = self.future
        if future is None or future.done():
            return
        response = self.response()
        try:
            future.set_result(response if self.encode is None else self.encode(response))
        except Exception as error:
            future.set_exception(error)

    def origin(self) -> Connection | None:
        """Return the connection on which the fetch came."""
        return cast("Connection | None", self.connection)

    def is_satisfied(self) -> bool:
        """True if the client does not want to wait for more records."""
        limits = self.limits
        return (
            limits.wait_ms_max <= 0 or self.size_bytes >= limits.size_bytes_min or self.is_cut_short
        )

    def has_missed(self, partition: Partition, index: int) -> bool:
        """True if the target's result is empty, although the partition has records for it now."""
        return (
            self.targets[index].fetch_offset < partition.readable_end(self.limits)
            and not len(self.results[index].records)
            and index not in self.held_back
            and index not in self.stale
        )

    def drop_records(self) -> None:
        """Drop ranges and large copies before a wait, and mark their targets to be read again.

        The wait may last for days. A range keeps a deleted segment on the disk, and a copy keeps
        memory from other clients.
        """
        drops_copies = self.limits.memory is not None and self.size_bytes > SMALL_READ_BYTES
        for index, result in enumerate(self.results):
            if isinstance(result.records, FileRange) or (drops_copies and len(result.records)):
                release(self.limits, result.records)
                self.results[index] = NOT_READ
                self.stale[index] = None

    def parked(self) -> None:
        self.size_bytes_awaited = self.limits.size_bytes_min
        for index, partition in enumerate(self.partitions):
            if partition is not None and index not in self.held_back:
                partition.fetch_waits(self)[self, index] = None

    def unparked(self) -> None:
        for index, partition in enumerate(self.partitions):
            if partition is not None:
                partition.fetch_waits(self).pop((self, index), None)

    def due(self) -> None:
        self._resume(self)


def release(limits: FetchLimits, records: Records) -> None:
    """Give back to the connection the memory of records that will not be sent."""
    if limits.memory is not None and len(records) and not isinstance(records, FileRange):
        limits.memory.add_response(-len(records))
