"""A member of a consumer group, which keeps each partition until it gives it up (KIP-848).

librdkafka is not used for this. It takes partitions away in a callback, and only checks the name of
a topic when it commits.
"""

from __future__ import annotations

import math
import uuid
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import ENDLESS_REBALANCE_MS
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.admin.queries.groups import Commit
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import Unreachable
from raftlog.clients.connection.wire import check
from raftlog.clients.records.share_groups.share_membership import JOINING, LEAVING, SharePlace

LEASE_S: Final = 10.0  # Well below the session timeout, which is 45 s by default.
REMOVED_CODES: Final = (Code.UNKNOWN_MEMBER_ID, Code.FENCED_MEMBER_EPOCH, Code.GROUP_ID_NOT_FOUND)


class MustRejoin(Unreachable):
    """What the worker knows about its partitions is out of date. `work` starts a new member."""


class Member:
    """The first heartbeat joins the group. All methods raise ClientError."""

    def __init__(self, brokers: Brokers, group: str, topics: Sequence[str]) -> None:
        self.assigned: set[SharePlace] = set()
        self.lease_end_s = -math.inf  # After this, the group may soon remove the member.
        self._brokers = brokers
        self._group = group
        self._topics = topics
        self._id = str(uuid.uuid4())
        self._epoch = JOINING

    def heartbeat(self, owned: Collection[SharePlace]) -> None:
        """Update `assigned`. No other member gets a partition while it is in `owned`."""
        sent_s = monotonic_s()
        answer = self._ask(
            ApiKey.CONSUMER_GROUP_HEARTBEAT,
            member_epoch=self._epoch,
            rebalance_timeout=ENDLESS_REBALANCE_MS,  # The group waits for a running handler.
            subscribed_topic_names=self._topics,
            topic_partitions=_by_topic({place: place[1] for place in owned}),
        )
        if answer.error_code in REMOVED_CODES and self._epoch != JOINING:
            raise MustRejoin(f"group {self._group} has removed this worker, which joins again")
        check(answer.error_code, answer.error_message, about=f"group {self._group}")
        self._epoch = answer.member_epoch
        self.lease_end_s = sent_s + LEASE_S
        if answer.assignment is not None:
            topics = answer.assignment.topic_partitions
            self.assigned = {(each.topic_id, index) for each in topics for index in each.partitions}

    def commit(
        self, commits: Mapping[SharePlace, Commit], exceptions: Mapping[SharePlace, str]
    ) -> None:
        """Commit by topic id, so that a deleted topic's offsets never reach its successor."""
        items = {
            (topic_id, index): {
                "partition_index": index,
                "committed_offset": commit.offset,
                "committed_leader_epoch": commit.leader_epoch,
                "committed_metadata": commit.metadata,
                "exception": exceptions.get((topic_id, index), ""),
            }
            for (topic_id, index), commit in commits.items()
        }
        answer = self._ask(
            ApiKey.OFFSET_COMMIT, generation_id_or_member_epoch=self._epoch, topics=_by_topic(items)
        )
        codes = {item.error_code for topic in answer.topics for item in topic.partitions}
        if codes & {Code.STALE_MEMBER_EPOCH, *REMOVED_CODES}:
            raise Unreachable(f"group {self._group} has changed since the last heartbeat")
        for code in codes - {Code.UNKNOWN_TOPIC_ID}:
            check(code, about=f"committing for group {self._group}")

    def unsubscribe(self) -> None:
        """Ask with the next heartbeat that all partitions go to other members."""
        self._topics = ()

    def leave(self) -> None:
        self._ask(ApiKey.CONSUMER_GROUP_HEARTBEAT, member_epoch=LEAVING, topic_partitions=None)

    def _ask(self, api_key: int, **fields: Any) -> Any:
        ids = {"group_id": self._group, "member_id": self._id}
        return self._brokers.ask_coordinator(self._group, api_key, ids | fields)


def _by_topic(items: Mapping[SharePlace, object]) -> list[dict[str, Any]]:
    return [
        {"topic_id": topic_id, "partitions": [items[each] for each in items if each[0] == topic_id]}
        for topic_id in {topic_id for topic_id, _ in items}
    ]
