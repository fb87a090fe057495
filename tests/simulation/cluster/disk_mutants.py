"""Planted bugs of nodes with several log directories."""

from __future__ import annotations

import contextlib
from typing import Any
from unittest import mock

from raftlog.base.errors import KafkaStorageError, StorageError
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.controller import brokers
from raftlog.node.storage.log.appending import Appended
from raftlog.node.storage.log.log import Log
from tests.simulation.cluster.planting import around, mutant


@mutant("records are acknowledged although the disk has refused them", needs_disks=True)
def acknowledged_after_the_disk_failed() -> Any:
    def wrong(right: Any, self: Partition, records: Any, *more: Any, **how: Any) -> Any:
        try:
            return right(self, records, *more, **how)
        except StorageError, KafkaStorageError:
            offset = self.log.log_end_offset
            return Appended(
                offset - 1, offset - 1, -1, 0, self.log.local_start_offset, duplicate=True
            )

    patches = contextlib.ExitStack()
    for name in ("append_as_leader", "append_gathered"):
        patches.enter_context(around(Partition, name, wrong))
    return patches


@mutant("the controller ignores that a log directory has failed", needs_disks=True)
def leaders_stay_on_a_failed_disk() -> Any:
    return mock.patch.object(brokers, "_directories_offline", lambda *_: [])


@mutant("a moved log lacks its last batch", needs_disks=True)
def moved_without_the_last_batch() -> Any:
    def wrong(right: Any, self: Log, former: Log) -> None:
        right(self, former)
        self.truncate_to(max(self.log_end_offset - 1, self.local_start_offset))

    return around(Log, "take_over", wrong)
