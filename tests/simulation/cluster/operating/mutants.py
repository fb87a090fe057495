"""Planted bugs that lose acknowledged records in the hands of an operator.

The rules of raftlog back each other up, so some of these switch off more than one of them.
"""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Any
from unittest import mock

from raftlog.base.ids import NO_BROKER_EPOCH, NO_NODE
from raftlog.node.broker.cluster.lifecycle import BrokerLifecycle
from raftlog.node.broker.replication.disks.missing_logs import MissingLogs
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.set_aside import set_aside
from raftlog.node.core.controller import topics
from raftlog.node.core.controller.recovery import Candidates
from raftlog.node.core.metadata import replay
from raftlog.node.core.metadata.history import Elections
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.side_files import inventory
from tests.simulation.cluster.operating.plans import only
from tests.simulation.cluster.planting import around, mutant

HEARTBEAT_MS = 500


def _together(*patches: contextlib.AbstractContextManager[Any]) -> contextlib.ExitStack:
    stack = contextlib.ExitStack()
    for patch in patches:
        stack.enter_context(patch)
    return stack


def _nothing_set_aside() -> Any:
    return mock.patch.object(set_aside, "reason_at_truncation", lambda *_, **__: None)


def _lost_logs_created_again() -> Any:
    """The last leader leads again, even with a log that it has just created."""

    def last_leader(right: Any, self: Candidates) -> int:
        last = self.partition.last_known_elr[:1]
        return last[0] if last and last[0] in self.able else right(self)

    return _together(
        mock.patch.object(MissingLogs, "holds_back", lambda *_: False),
        around(Candidates, "best", last_leader),
        _nothing_set_aside(),
    )


@mutant(
    "a disk that is not mounted is formatted, and its empty logs lead",
    scene=partial(only, "disk missing", min_isr=1),
)
def unmounted_disk_formatted() -> Any:
    return _together(
        mock.patch.object(inventory, "unexpected_blanks", lambda *_, **__: []),
        _lost_logs_created_again(),
    )


@mutant(
    "the logs of a directory that was dropped from log.dirs are created again, empty",
    scene=partial(only, "directory dropped", min_isr=1),
)
def dropped_directory_forgotten() -> Any:
    return _lost_logs_created_again()


@mutant(
    "a replaced process goes on, and takes its successor's epoch from the metadata",
    scene=partial(only, "replaced process wakes up", nodes=4, voters=1, min_isr=2),
)
def replaced_process_takes_the_new_epoch() -> Any:
    def epoch_in_image(self: HostedPartitions) -> int:
        broker = self.image.brokers.get(self.node_id)
        return NO_BROKER_EPOCH if broker is None else broker.epoch

    return _together(
        mock.patch.object(BrokerLifecycle, "_replaced", lambda *_: None),
        mock.patch.object(BrokerLifecycle, "_lost_registration", lambda *_: HEARTBEAT_MS),
        mock.patch.object(
            HostedPartitions,
            "own_broker_epoch",
            property(epoch_in_image, lambda *_: None),
            create=True,
        ),
        _nothing_set_aside(),
    )


@mutant(
    "a durable cluster waits for its dead machine, and elects the empty one that replaces it",
    scene=partial(only, "power loss, one stays dead", nodes=3, voters=3, durable=True, min_isr=2),
)
def empty_successor_elected() -> Any:
    def empty(self: Candidates) -> int:
        return next(
            (
                node_id
                for node_id in self.able
                if node_id in self.reports and self.reports[node_id].is_doubtful
            ),
            NO_NODE,
        )

    def best(right: Any, self: Candidates) -> int:
        return right(self) if empty(self) == NO_NODE else empty(self)

    def is_proven(self: Candidates, winner: int) -> bool:
        return winner == empty(self) or self.are_all_known

    return _together(
        around(Candidates, "best", best),
        mock.patch.object(Candidates, "is_proven", is_proven),
        _nothing_set_aside(),
    )


@mutant(
    "`orders` and `Orders` share a directory on a disk that ignores case",
    scene=partial(only, "create a topic", ignores_case=True),
)
def case_of_topics_ignored() -> Any:
    return _together(
        mock.patch.object(topics, "CASELESS_FEATURE", "unknown"),
        mock.patch.object(LogDirectory, "rival_of", lambda *_: None),
    )


@mutant(
    "a follower destroys what it truncates after an unclean election",
    scene=partial(
        only, "only a stale replica is left", nodes=5, voters=3, min_isr=1, consents=True
    ),
)
def truncated_without_setting_aside() -> Any:
    return _nothing_set_aside()


@mutant(
    "the most complete log is elected without proof or the operator's request",
    scene=partial(
        only, "only a stale replica is left", nodes=5, voters=3, min_isr=1, consents=False
    ),
)
def elected_without_consent() -> Any:
    return mock.patch.object(Candidates, "is_proven", lambda *_: True)


@mutant(
    "a follower sets aside what it truncates after a clean election",
    scene=partial(only, "isolate leader", min_isr=2),
)
def set_aside_after_clean_elections() -> Any:
    return mock.patch.object(set_aside, "reason_at_truncation", lambda *_, **__: "planted")


@mutant(
    "a node forgets each election, as if it had loaded a snapshot",
    scene=partial(only, "isolate leader", min_isr=2),
)
def elections_forgotten() -> Any:
    return mock.patch.object(
        replay,
        "elections_after",
        lambda _before, after, is_lossless: Elections(known_since=after.leader_epoch),
    )
