"""Deletes the offsets that `new_partitions.py` has given to a group that never commits.

Such a group would otherwise read those partitions from offset 0 after each restart and each eager
rebalance. The coordinator can't tell it from a group that has not committed yet, so the offsets of
both are *provisional*.

A client that commits does so before it gives up a partition. So if a member gives up a partition
with its own request, and the group still has no commit, the group is taken to never commit. The
partition's offset is then *spent*, and is deleted, in two cases:

- The last member leaves the group.
- The member has owned the partition for at least `READ_MS`. A shorter time proves nothing, because
  rebalances often follow each other so fast that no member has read anything.

A member that crashes sends no request, so its successor starts at offset 0.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftlog.base.ids import GroupId
from raftlog.node.core.coordinators.groups.group import Group
from raftlog.node.core.coordinators.groups.new_partitions import Place
from raftlog.node.core.coordinators.groups.offsets import Offsets, tombstones_of
from raftlog.node.core.coordinators.groups.records import CoordinatorRecord
from raftlog.node.core.coordinators.shard import TurnContext
from raftlog.node.core.coordinators.steps import Steps

READ_MS: Final = 60_000  # Twelve times the clients' default `auto.commit.interval.ms`.


class ProvisionalOffsets:
    """Tracks which provisional offsets of one shard are spent.

    This state is only in memory. If it is lost, the offsets are only deleted later.

    Attributes:
        spent: The partitions of each group whose provisional offsets are to be deleted.
    """

    def __init__(self) -> None:
        self.spent: dict[GroupId, frozenset[Place]] = {}
        # By group and member: since when the member has owned each partition with such an offset.
        self._since_ms: dict[GroupId, dict[str, dict[Place, int]]] = {}

    def forget(self, group_id: GroupId) -> None:
        self.spent.pop(group_id, None)
        self._since_ms.pop(group_id, None)

    def note(
        self,
        group: Group,
        member_id: str,
        offsets: Offsets,
        context: TurnContext,
        keeps: Callable[[Place], bool] | None,
    ) -> None:
        """Note a member's request, and mark the offsets that it makes spent.

        `keeps` returns whether the member keeps a partition. It is None if the member leaves.
        """
        group_id = group.group_id
        stored = offsets.of_group(group_id)
        if not stored or offsets.has_commits(group_id):
            self._since_ms.pop(group_id, None)
            return
        now_ms = context.now.monotonic_ms
        members = self._since_ms.setdefault(group_id, {})
        if member_id not in members:
            for former in members.keys() - group.members.keys():
                del members[former]
        before = members.get(member_id, {})
        is_last = keeps is None and len(group.members) == 1
        kept = {}
        spent = set()
        for place in stored.keys() & group.partitions_of(member_id, context.image):
            since_ms = before.get(place, now_ms)
            if keeps is not None and keeps(place):
                kept[place] = since_ms
            elif is_last or now_ms - since_ms >= READ_MS:
                spent.add(place)
        members[member_id] = kept
        if spent:
            self.spent[group_id] = frozenset(spent.union(self.spent.get(group_id, ())))

    def tombstones(self, group_id: GroupId, offsets: Offsets) -> Steps[list[CoordinatorRecord]]:
        """Return the tombstones of a group's spent offsets, unless it has committed meanwhile.

        They stay spent until a later call finds them deleted, so that a failed write is retried.
        """
        places = offsets.of_group(group_id).keys() & self.spent[group_id]
        if not places or offsets.has_commits(group_id):
            del self.spent[group_id]
            return []
        return (yield from tombstones_of(group_id, places))
