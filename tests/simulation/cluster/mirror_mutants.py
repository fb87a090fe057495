"""Planted bugs in the rule for mirror topics."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any
from unittest import mock

from raftlog.base.protocol.batches import iterate_headers
from raftlog.node.broker.replication.partitions import partition
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.log.intake import Intake
from tests.simulation.cluster import mirror_runs
from tests.simulation.cluster.planting import around, mutant

of_mirrors = partial(mutant, own_run=partial(mirror_runs.simulate, faults_until_s=20, damage=False))


@contextlib.contextmanager
def _ordinary(hosted: Partition | None) -> Iterator[None]:
    if hosted is None:
        yield
        return
    with mock.patch.object(hosted.intake, "is_mirror", False):
        yield


@of_mirrors("a mirror topic accepts ordinary records")
def mirror_open_to_producers() -> Any:
    def wrong(right: Any, self: Partition, *args: Any, **kwargs: Any) -> Any:
        with _ordinary(self):
            return right(self, *args, **kwargs)

    return around(Partition, "append_as_leader", wrong)


@of_mirrors("the fast path of Produce does not know mirror topics")
def mirror_open_on_the_fast_path() -> Any:
    def wrong(right: Any, self: Intake, config: Any) -> None:
        right(self, config)
        self.unchanged_bytes_max = min(config.max_message_bytes, config.segment_bytes)

    return around(Intake, "__init__", wrong)


@of_mirrors("a transaction marker takes an offset in a mirror topic")
def marker_in_a_mirror() -> Any:
    def wrong(right: Any, self: ReplicaManager, name: Any, **kwargs: Any) -> Any:
        with _ordinary(self._hosted.by_name.get(name)):
            return right(self, name, **kwargs)

    return around(ReplicaManager, "append_marker", wrong)


@of_mirrors("a mirror's batches are moved to the end of the log")
def mirrored_batches_renumbered() -> Any:
    def wrong(right: Any, records: Any, *, log_end_offset: int, leader_epoch: int) -> Any:
        moved = bytearray(records)
        offset = log_end_offset
        for position, header in iterate_headers(records):
            moved[position : position + 8] = offset.to_bytes(8)
            offset += header.last_offset_delta + 1
        return right(moved, log_end_offset=log_end_offset, leader_epoch=leader_epoch)

    return around(partition, "place_mirrored", wrong)


@of_mirrors("a mirror's batches are acknowledged before they are replicated")
def mirror_answered_before_replication() -> Any:
    def wrong(self: ReplicaManager, name: Any, records: Any, *, timeout_ms: int) -> Any:
        return self._hosted.find(name).append_mirrored(
            records, now_ms=self._clock.monotonic_ms(), brokers=self._hosted.image.brokers
        )

    return mock.patch.object(ReplicaManager, "append_mirrored", wrong)
