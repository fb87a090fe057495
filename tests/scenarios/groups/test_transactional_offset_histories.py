"""Random commits inside and outside of transactions, with a failing coordinator.

The results are checked against the whole log.
"""

from __future__ import annotations

import functools
import random
from typing import Any

import pytest
from group_world import GROUP, World

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.batches import BatchHeader, decode_batch, parse_header
from raftlog.base.protocol.control_records import ControlType, control_type_of
from raftlog.node.core.coordinators.groups.codec import decode
from raftlog.node.core.coordinators.groups.offsets import CommitRequest, TopicOffset
from raftlog.node.core.coordinators.groups.records import OffsetKey, OffsetValue
from tests.seeds import seeds

STEPS = 300
TOPICS = ("t", "u")
PRODUCERS = (1, 2, 3)


@functools.cache
def read_batch(batch: bytes) -> tuple[BatchHeader, Any]:
    """Return the header and the decoded record of a batch, or the control type.

    Each step asks for the whole log again.
    """
    header = parse_header(batch)
    record = decode_batch(batch)[0]
    if header.is_control:
        return header, control_type_of(record)
    decoded = decode(record.key or b"", record.value)
    assert decoded is not None
    return header, decoded


def expected(log: list[bytes]) -> tuple[dict[str, int], set[str], set[str]]:
    """Return the committed offsets, and the topics with pending offsets.

    The result has the committed offset of each topic, the topics with a pending offset, and the
    topics that may have one.

    The committed offset is that of the last record in the log that is not in an open or aborted
    transaction. If an offset was deleted and then committed again, a new coordinator need not know
    of the deletion.
    """
    fates: dict[int, bool] = {}  # Of the producers whose next marker is known.
    newest: dict[str, int | None] = {}
    pending: set[str] = set()
    possible: set[str] = set()
    deleted: set[str] = set()  # By a record behind the present one.
    for batch in reversed(log):
        header, record = read_batch(batch)
        if header.is_control:
            fates[header.producer_id] = record == ControlType.COMMIT
            continue
        if not isinstance(record.key, OffsetKey):
            continue
        topic = record.key.topic
        if header.is_transactional and header.producer_id not in fates:
            pending |= {topic} - deleted
            possible |= {topic} if newest.get(topic, 0) is not None else set()
        elif not header.is_transactional or fates[header.producer_id]:
            newest.setdefault(
                topic, record.value.offset if isinstance(record.value, OffsetValue) else None
            )
            deleted |= {topic} if record.value is None else set()
    return (
        {topic: offset for topic, offset in newest.items() if offset is not None},
        pending,
        possible,
    )


@pytest.mark.parametrize("seed", seeds(100, short=5, long=10))
def test_the_log_decides_which_offsets_are_committed(seed: int) -> None:
    rng = random.Random(seed)
    world = World()
    for number in range(STEPS):
        topic = rng.choice(TOPICS)
        producer_id = rng.choice(PRODUCERS)
        match rng.choices(
            ("commit", "send", "end", "delete", "delete group", "writes", "failover"),
            weights=(10, 20, 12, 2, 1, 6, 3),
        )[0]:
            case "commit":
                world.commit(None, number, topic=topic)
            case "send":
                offsets = (TopicOffset(topic, 0, number, -1, ""),)
                world.commit_in_transaction(
                    producer_id,
                    CommitRequest(
                        member_id="", group_instance_id=None, generation=-1, offsets=offsets
                    ),
                )
            case "end":
                world.end_transaction(producer_id, committed=rng.random() < 0.6)
            case "delete":
                world.delete_offset(topic)
            case "delete group":
                world.delete()
            case "writes":
                world.hold = not world.hold
                if not world.hold:
                    world.settle(
                        rng.choice(
                            (ErrorCode.none, ErrorCode.none, ErrorCode.coordinator_not_available)
                        )
                    )
            case "failover":
                world.failover()
        committed, pending, possible = expected(world.log)
        offsets = world.shard.offsets
        where = f"seed {seed}, step {number}"
        assert {
            topic: value.offset for (topic, _), value in offsets.of_group(GROUP).items()
        } == committed, where
        assert pending <= {topic for topic, _ in offsets.pending.of_group(GROUP)} <= possible, where
