"""PURE: how far a query has come, as the committed offsets of its group.

The metadata of partition 0 is `raftlog sql 1 ` and the JSON of `Facts`, where 1 is the version.
That of the other partitions is `raftlog sql`, and ` OFFSET:CHECKSUM` of the last record if that is
known. A reset of an offset drops this text, so it shows.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

import msgspec

from raftlog.base.ids import NO_LEADER_EPOCH, SQL_MARK, TopicPartition
from raftlog.clients.admin.queries.groups import Commit
from raftlog.pipelines.job_state import positions
from raftlog.pipelines.jobs.runtime.work import Obstacle
from raftlog.pipelines.tables.last_records import LastRecord

PREFIX: Final = f"{SQL_MARK} 1 "
TABLE_MARK: Final = f"{SQL_MARK} table"  # The metadata for the further tables of a view.
LAST_RECORD: Final = re.compile(rf"{SQL_MARK} (\d{{1,19}}):(\d{{1,10}})")
METADATA_BYTES_MAX: Final = 4095  # Kafka's default limit, without a final zero byte.


class Layout(NamedTuple):
    """What a row of the target stands for. A changed query must keep this meaning."""

    source: str
    is_view: bool
    window_ms: int | None
    time_zone: str | None


class Facts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The metadata of the offsets. It is committed with them, so the two always agree."""

    fingerprint: str  # A hash of the query and its options.
    source_id: str
    types: str  # The columns of the source: see source.py.
    run: str = ""  # It is random, and new whenever the source is read from its start.
    step: int = 0  # The number of the last step that has written rows.
    writer: str = ""  # It is random, and tells an instance that another one has taken over.
    last: LastRecord | None = None  # Only the stored form has it here, for partition 0.
    caught_up_ms: int | None = None  # Only for a query that passes deletes on.
    layout: Layout | None = None  # Earlier releases did not store it.
    redo_ms: int | None = None  # The windows from this one on are still those of an earlier query.
    key_partitions: int | None = None  # Keys are spread over so many partitions of the target.
    has_meanings: bool = False  # True if it converts captured columns. Earlier releases did not.
    has_digits: bool = False  # True if decimals that meet keep their digits. 0.6.0 rounded them.
    has_numbers: bool = False  # True if it converts its tables' numbers in strings. 0.8.0 did not.
    is_partial: bool = False  # True while the target of a view has only a part of a step.
    first_ends: tuple[int, ...] = ()  # See ../missed_events.py.


class Position(NamedTuple):
    facts: Facts
    offsets: Mapping[int, int]  # The next offset of each partition.
    epochs: Mapping[int, int] = {}  # The leader epoch of the record before it, if that is known.
    last_records: Mapping[int, LastRecord] = {}
    others: Mapping[str, Mapping[int, int]] = {}  # The offsets of the further tables of a view.

    def with_facts(self, **changes: object) -> Position:
        return self._replace(facts=msgspec.structs.replace(self.facts, **changes))

    def of_partition(self, number: int) -> positions.Position:
        return positions.Position(
            self.offsets.get(number, 0),
            self.facts.source_id,
            self.epochs.get(number),
            self.last_records.get(number),
            self.facts.caught_up_ms,
        )

    def moved(self, number: int, offset: int) -> Position:
        """Return the position after a loss, without what it knew about the records before it."""
        epochs = {each: epoch for each, epoch in self.epochs.items() if each != number}
        lasts = {each: last for each, last in self.last_records.items() if each != number}
        return Position(self.facts, {**self.offsets, number: offset}, epochs, lasts)

    def _metadata(self, number: int) -> str:
        last = self.last_records.get(number)
        if number:
            return f"{SQL_MARK} {last.offset}:{last.checksum}" if last else SQL_MARK
        # The types need the room first.
        for facts in (
            self.with_facts(last=last).facts,
            self.with_facts(last=last, first_ends=()).facts,
            self.with_facts(
                last=None, first_ends=(), caught_up_ms=None, layout=None, key_partitions=None
            ).facts,
        ):
            text = msgspec.json.encode(facts)
            if len(PREFIX) + len(text) <= METADATA_BYTES_MAX:
                break
        return PREFIX + text.decode()

    def commits(self, source: str) -> dict[TopicPartition, Commit]:
        others = {
            TopicPartition(topic, number): Commit(offset, TABLE_MARK, NO_LEADER_EPOCH)
            for topic, offsets in self.others.items()
            for number, offset in offsets.items()
        }
        return others | {
            TopicPartition(source, number): Commit(
                offset, self._metadata(number), self.epochs.get(number, NO_LEADER_EPOCH)
            )
            for number, offset in self.offsets.items()
        }


def of_other_sources(commits: Mapping[TopicPartition, Commit], source: str) -> list[TopicPartition]:
    """Return the partitions of other topics whose offsets a query has committed."""
    return [
        key
        for key, each in commits.items()
        if key.topic != source and each.metadata.startswith(SQL_MARK)
    ]


def position_in(commits: Mapping[TopicPartition, Commit], source: str) -> Position | None:
    """Return None unless a query has made all commits of this topic. Raises Obstacle.

    If this topic has no commits, those of another one count: a query of it has the same target.
    """
    others: dict[str, dict[int, int]] = {}
    for key, commit in commits.items():
        if commit.metadata.startswith(TABLE_MARK):
            others.setdefault(key.topic, {})[key.partition] = commit.offset
    commits = {key: commit for key, commit in commits.items() if key.topic not in others}
    if all(key.topic != source for key in commits):
        source = min((key.topic for key in of_other_sources(commits, source)), default=source)
    own = {key.partition: commit for key, commit in commits.items() if key.topic == source}
    if 0 not in own or not all(commit.metadata.startswith(SQL_MARK) for commit in own.values()):
        return None
    # confluent-kafka ends the metadata with a zero byte.
    text = own[0].metadata.removeprefix(PREFIX).rstrip("\0")
    try:
        facts = msgspec.json.decode(text, type=Facts)
    except msgspec.DecodeError:
        raise Obstacle("a newer release of raftlog has committed this query's offsets") from None
    lasts = {
        number: LastRecord(*map(int, found.groups()))
        for number, commit in own.items()
        if (found := LAST_RECORD.match(commit.metadata))
    }
    return Position(
        facts,
        {number: commit.offset for number, commit in own.items()},
        {number: each.leader_epoch for number, each in own.items() if each.leader_epoch >= 0},
        lasts | ({0: facts.last} if facts.last else {}),
        others,
    )
