"""The request of the consumer protocol and its reply."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from msgspec import Struct

from raftlog.base.ids import TopicName
from raftlog.node.core.coordinators.groups.consumer.records import Partitions


class HeartbeatRequest(Struct, frozen=True, kw_only=True):
    """A ConsumerGroupHeartbeat request.

    A field that is None, or -1 for the timeout, has not changed since the last heartbeat. `topics`
    are sorted.

    `may_see` returns True if the member is authorized to see a topic, and its regular expression
    matches only those topics. If `may_see` is None, the member may see all topics.
    """

    member_id: str
    member_epoch: int
    instance_id: str | None = None
    rack_id: str | None = None
    rebalance_timeout_ms: int = -1
    topics: tuple[str, ...] | None = None
    regex: str | None = None
    server_assignor: str | None = None
    owned: Partitions | None = None
    client_id: str = ""
    client_host: str = ""
    version: int = 1
    may_see: Callable[[TopicName], bool] | None = None

    @property
    def is_full(self) -> bool:
        """True if it has all fields.

        Members send such a request when they join, or when a reply was lost.
        """
        return (
            self.rebalance_timeout_ms != -1
            and (self.topics is not None or self.regex is not None)
            and self.owned is not None
        )


class HeartbeatReply(NamedTuple):
    """The reply to a heartbeat. `assignment` is None if it has not changed."""

    member_id: str
    member_epoch: int
    heartbeat_interval_ms: int
    assignment: Partitions | None
