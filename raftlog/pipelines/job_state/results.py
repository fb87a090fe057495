"""Recognises the target of a query with windows, or of a view. Its records are versions of rows."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from typing import Final

from raftlog.base.ids import (
    MIRROR_SOURCE_CONFIG,
    SQL_GROUP_PREFIX,
    STEP_HEADER,
    WINDOW_HEADER,
    TopicPartition,
)
from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.admin.queries.groups import commits_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized, Unreachable
from raftlog.clients.records.identity import mirror_configs
from raftlog.clients.records.record_reader.reader import (
    READ_COMMITTED,
    Events,
    Reader,
    Selection,
    Tail,
    records_in,
)

from .owners import group_kind
from .positions import Loss, Position, check
from .sources import sources_of

TAIL_RECORDS: Final = 8  # A few records of another producer do not hide the query's.
POLICY: Final = "cleanup.policy"


def has_versions(
    brokers: Brokers, topic: str, offsets: Mapping[int, range], events: Events
) -> bool:
    """True if only the last record of each key is a row of the result. Raises ClientError.

    The records tell, so it also holds for a mirror, and after the query's offsets have expired.
    """
    with closing(
        Reader(brokers.live_session(), [topic], events=events, isolation=READ_COMMITTED)
    ) as reader:
        # Earlier releases marked only the last record of a step, which may be in any partition.
        for number, each in offsets.items():
            names = _last_header_names(reader, TopicPartition(topic, number), each)
            if names is None:
                continue
            if WINDOW_HEADER in names:
                return not is_copy(brokers, topic)
            if STEP_HEADER not in names:
                break
    return False


def _last_header_names(reader: Reader, key: TopicPartition, offsets: range) -> set[str] | None:
    """Return None if the partition has no records, or its last ones can't be read."""
    tail = Tail({key: (offsets.start, offsets.stop)}, TAIL_RECORDS)
    try:
        records = list(records_in(reader.newest(Selection(), tail)))
    except Unreachable:
        raise
    except ClientError:  # If the caller needs these records, it gets the error itself.
        return None
    return {name for each in records for name, _ in each.headers} if records else None


def is_copy(brokers: Brokers, topic: str) -> bool:
    """True if another program has copied the headers into a plain topic, maybe with other keys."""
    configs = visible_configs(brokers, TOPIC, [topic], [POLICY])[topic]
    if "compact" in configs.get(POLICY, "compact"):
        return False
    if mirror_configs(brokers, topic).get(MIRROR_SOURCE_CONFIG):  # A mirror keeps the keys.
        return False
    group = SQL_GROUP_PREFIX + topic
    try:
        return group_kind(group, None, commits_of(brokers, group).values()) != "sql"
    except NotAuthorized:
        return False


def loss_of_query(brokers: Brokers, topic: str) -> str | None:
    """Return why the query that writes this topic can't continue, if that is known."""
    try:
        commits = commits_of(brokers, SQL_GROUP_PREFIX + topic)
        positions = {
            key: Position(offset, epoch=None if epoch < 0 else epoch)
            for key, (offset, _, epoch) in commits.items()
        }
        sources = sources_of(brokers, positions)
    except ClientError:  # The target can be read without its sources.
        return None
    outcomes = (check(positions[key], source) for key, source in sources.items())
    losses = (each for each in outcomes if isinstance(each, Loss) and not each.may_be_stale)
    return next((each.problem for each in losses), None)
