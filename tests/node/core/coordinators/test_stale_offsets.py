"""An offset belongs to one topic id."""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.node.core.coordinators.groups.codec import decode, encode
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.shard import Instant, Outcome, TurnContext
from raftlog.node.core.coordinators.steps import completed
from raftlog.node.core.metadata.image import MetadataDelta
from tests.scenarios.groups.group_world import SETTINGS

OLD = UUID(int=101)
NEW = UUID(int=102)
PRODUCER = 7
WITHOUT_ID = {"retention_ms": 3_600_000, "version": 4}


class Coordinator:
    """A shard that is not told when the id of the topic `t` changes."""

    def __init__(self) -> None:
        self.shard = GroupShard()
        self.topic_id: UUID | None = OLD
        self._log_offsets = count()

    @property
    def context(self) -> TurnContext:
        topics = {"t": SimpleNamespace(topic_id=self.topic_id)} if self.topic_id else {}
        image: Any = SimpleNamespace(topics=topics, offset=1)
        return TurnContext(Instant(0, 0, lambda _: 0), image, SETTINGS, str)

    def write(self, outcome: Outcome[Any], *, is_pending: bool = False) -> None:
        for record in outcome.records:
            stored = decode(*encode(record))
            assert stored is not None
            if is_pending:
                self.shard.replay_pending(stored, next(self._log_offsets), PRODUCER)
            else:
                self.shard.replay(stored, next(self._log_offsets))

    def commit(self, partition: int = 0, *, is_pending: bool = False, **fields: Any) -> Any:
        offsets = [TopicOffset("t", partition, 100, -1, "")]
        request = CommitRequest(
            member_id="", group_instance_id=None, generation=-1, offsets=offsets, **fields
        )
        decide = self.shard.commit_in_transaction if is_pending else self.shard.commit
        outcome = decide("g", request, self.context)
        self.write(outcome, is_pending=is_pending)
        return outcome.reply

    def expire(self) -> None:
        while self.shard.next_deadline_ms("g") == 0:
            self.write(self.shard.expire("g", self.context))

    def load(self) -> None:
        list(self.shard.loaded(self.context))
        self.expire()

    def fetched(self) -> list[int]:
        found = completed(self.shard.fetch("g", self.context.image, member_id=None, epoch=-1))
        return [partition for _, partition in found]


@pytest.mark.parametrize("is_pending", [False, True])
@pytest.mark.parametrize("topic_id", [None, NEW])
def test_a_new_coordinator_removes_it(topic_id: UUID | None, is_pending: bool) -> None:
    one = Coordinator()
    one.commit(is_pending=is_pending)
    one.topic_id = topic_id
    one.load()
    assert "g" not in one.shard.offsets


def test_a_transaction_that_outlasts_its_topic_leaves_no_offset() -> None:
    one = Coordinator()
    one.commit(is_pending=True)
    one.topic_id = NEW
    list(one.shard.end_transaction(PRODUCER, committed=True))
    assert one.fetched() == []
    one.expire()
    assert "g" not in one.shard.offsets


@pytest.mark.parametrize("is_pending", [False, True])
def test_a_late_cleanup_keeps_the_commits_of_the_new_topic(is_pending: bool) -> None:
    one = Coordinator()
    one.commit(0)
    one.commit(1)
    one.topic_id = NEW
    one.commit(1, is_pending=is_pending)
    list(one.shard.metadata_changed(MetadataDelta(deleted_topics={OLD: "t"}), one.context))
    one.expire()
    list(one.shard.end_transaction(PRODUCER, committed=True))
    assert one.fetched() == [1]


def test_an_offset_without_an_id_stays_while_its_name_exists() -> None:
    one = Coordinator()
    one.commit(0)
    one.topic_id = NEW
    one.commit(1, **WITHOUT_ID)
    one.load()
    assert one.fetched() == [1]
    one.topic_id = None
    one.load()
    assert one.fetched() == []


def test_a_commit_is_refused_if_its_topic_was_replaced_while_it_waited() -> None:
    one = Coordinator()
    one.topic_id = NEW
    assert one.commit(topic_ids={"t": OLD}) == [ErrorCode.unknown_topic_or_partition]
    assert one.fetched() == []


def test_a_fetch_looks_only_at_its_own_partitions() -> None:
    one = Coordinator()
    one.commit(0)
    one.commit(1)
    places = [("t", 1), ("t", 2)]
    found = completed(
        one.shard.fetch("g", one.context.image, member_id=None, epoch=-1, places=places)
    )
    assert list(found) == [("t", 1)]
