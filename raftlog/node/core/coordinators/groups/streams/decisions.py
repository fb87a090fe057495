"""Timeouts in a streams group, and joins of members that use the classic protocol.

A classic member can't join while the group has members. To move an application from one protocol to
the other, stop all its instances first. It keeps its committed offsets, and classic members
continue to use its internal topics.
"""

from __future__ import annotations

from raftlog.base.errors import InconsistentGroupProtocol
from raftlog.node.core.coordinators.groups.classic.requests import JoinReply, JoinRequest
from raftlog.node.core.coordinators.groups.members import removal_text
from raftlog.node.core.coordinators.groups.streams.update import StreamsUpdate, with_new_target
from raftlog.node.core.coordinators.shard import Outcome


class StreamsDecisions(StreamsUpdate):
    """One decision about a streams group. Implements `groups.group.Decisions`."""

    def expire(self) -> Outcome[str]:
        """Remove late members, or compute the first assignment when the initial delay ends."""
        now_ms = self.context.now.monotonic_ms
        memory = self.group.memory
        late = self.group.late_members(now_ms)
        if late:
            self.remove(late)
            return Outcome(removal_text(late), self.records)
        if memory.first_assignment_ms is not None and memory.first_assignment_ms <= now_ms:
            memory.first_assignment_ms = None
            if self.group.epoch > self.group.target_epoch:
                return with_new_target(self, None, reply="")
        return Outcome("")

    def join(self, request: JoinRequest) -> Outcome[JoinReply]:
        """Replace an empty group by a classic one. Otherwise raise InconsistentGroupProtocol."""
        group = self.group
        if not group.is_empty:
            raise InconsistentGroupProtocol(
                f"Group {group.group_id} has members that use the streams protocol."
            )
        return Outcome(
            records=group.tombstones(),
            then=lambda shard, context: shard.join(group.group_id, request, context),
        )
