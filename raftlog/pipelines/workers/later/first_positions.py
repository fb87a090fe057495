"""Gives a group its positions in the waiting and due topics, while they are still empty.

A group that does not start at `earliest` would skip the jobs from before its first fetch.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.queries.shares import share_offsets
from raftlog.clients.admin.share_defaults import START
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import Refused, Unreachable
from raftlog.clients.records.share_groups.share_membership import new_member_id
from raftlog.clients.records.waiting_jobs import WAITS_MS

from ..group_setup import LaterTopics
from .move_session import MoveSession

FETCH_WAITS_MS: Final = (10, 40, 160, 640, 2560)  # A fetch must outlast storing the position.


def ensure_positions(brokers: Brokers, group: str, topics: LaterTopics) -> None:
    """Return once all positions are stored. Raises ClientError."""
    # Other workers begin to write during the last fetch, which may then lock and release a job.
    # So the longest wait comes last, where the backoff delays nothing.
    keys = [TopicPartition(topics.due, 0)]
    keys += [TopicPartition(topics.waiting, index) for index in range(len(WAITS_MS))]
    waits_ms = {key: iter(FETCH_WAITS_MS) for key in keys}
    while key := _first_without_position(brokers, group, keys):
        wait_ms = next(waits_ms[key], None)
        if wait_ms is None:
            names = [group, f"{START}=earliest"]
            command = shell_command("raftlog", "configs", "set", "group", names=names)
            raise Refused(
                Code.INVALID_CONFIG,
                f"group {group} could skip delayed jobs, because the cluster stores no position "
                f"for the empty partition {key}. Run `{command}`; the group keeps its positions",
            )
        session = MoveSession(brokers, {"group_id": group, "member_id": new_member_id()}, key)
        session.fetch(count=1, wait_ms=wait_ms)
        session.close()


def _first_without_position(
    brokers: Brokers, group: str, keys: list[TopicPartition]
) -> TopicPartition | None:
    positions = share_offsets(brokers, [group], with_waiting=True)[group]
    for key in keys:
        if key not in positions:
            raise Unreachable(f"group {group} has not prepared {key} yet")
        if positions[key].start is None:
            return key
    return None
