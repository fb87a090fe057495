"""Removes the deleted values that compaction would leave in a topic for ever.

- The records before a `t` or a snapshot have no tombstones. They are deleted after one period.
- A table that was dropped or renamed gets an empty snapshot after one period, which empties its
  copies, too.
- The newest event of a row may have stale values: in `before`, in the header with its old key, or
  in a dropped column. After two periods, the rows are sent again, so that compaction removes it.

A wrong clock of the capture must not empty a table early. If it is behind, the period begins by the
database's clock. If it is ahead, the brokers refuse the commit that precedes the deletion, because
of `message.timestamp.after.max.ms`.

See records/captured/erasure.py for the period.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator

from msgspec.structs import replace

from raftlog.admin.queries.configs import TOPIC, visible_configs
from raftlog.admin.queries.offsets import bounds_of, delete_records
from raftlog.admin.queries.topics import partition_count_of
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError
from raftlog.ids import TopicPartition
from raftlog.records.captured.definitions import Snapshot
from raftlog.records.captured.erasure import PERIOD, PERIOD_MS_DEFAULT, period_ms_of

from .database import Survey
from .options import CaptureOptions, matches
from .rereads import Rereads
from .state import Cut, Remains, TableState
from .topics import topic_problem
from .verdicts import snapshot_command
from .writer import Writer


class Eraser:
    """Erases for one attempt. Methods raise ClientError and psycopg.Error."""

    def __init__(
        self,
        options: CaptureOptions,
        brokers: Brokers,
        writer: Writer,
        rereads: Rereads,
        say: Callable[[str], object],
    ) -> None:
        self._options = options
        self._brokers = brokers
        self._writer = writer
        self._state = writer.state
        self._rereads = rereads
        self._say = say

    def review(self, survey: Survey, followed: set[str], *, database_ms: int) -> Iterator[str]:
        """Do what is due, and yield a warning for each table where that is not possible.

        `followed` has the tables that were followed until this survey.
        """
        now_ms = time.time_ns() // 1_000_000
        described = [each for each in self._state.tables.values() if each.description]
        for known in described:
            remains = self._observed(known, survey, followed, max(now_ms, database_ms))
            self._state.remains[known.topic] = remains
        topics = [each.topic for each in described if self._state.remains[each.topic].oldest_ms]
        configs = visible_configs(self._brokers, TOPIC, topics, [PERIOD, "cleanup.policy"])
        for known in (each for each in described if each.topic in configs):
            own = configs[known.topic]
            problem = None
            if (period_ms := period_ms_of(own)) and "delete" in own["cleanup.policy"]:
                problem = self._delete(known, now_ms - period_ms)
                problem = self._send_again(known, survey, now_ms - 2 * period_ms) or problem
            elif (
                not own
                and self._state.remains[known.topic].oldest_ms < now_ms - PERIOD_MS_DEFAULT
                and partition_count_of(self._brokers, known.topic)
            ):
                problem = "the capture needs DESCRIBE_CONFIGS and DELETE on that topic"
            if problem:
                yield f"{known.topic} keeps values that {known.name} no longer has: {problem}"

    def _observed(
        self, known: TableState, survey: Survey, followed: set[str], now_ms: int
    ) -> Remains:
        """Return the remains of a table, with what has happened since the last review."""
        remains = self._state.remains.get(known.topic, Remains())
        assert known.description is not None
        snapshot = known.description.snapshot
        if snapshot.number != remains.snapshot and any(snapshot.start_offsets.values()):
            remains = remains.with_cut(Cut(snapshot.number, snapshot.start_offsets))
        if table := survey.tables.get(known.name):
            count = len(table.dropped_numbers) + len(known.hidden)
            # The columns that a first snapshot lacks have never been in the topic.
            if count > remains.absent_count and remains.snapshot:
                remains = replace(remains, stale_ms=remains.stale_ms or now_ms)
            remains = replace(remains, absent_count=count)
        ends = self._state.end_offsets(known.topic)
        has_rows = any(end > snapshot.start_offsets.get(n, 0) for n, end in ends.items())
        # The topic of a table that was left out before its drop stays. It may be the last copy.
        was_captured = known.name in followed or self._options.wants(known.name) or remains.gone_ms
        is_excluded = any(matches(known.name, each) for each in self._options.excluded_tables)
        is_gone = (
            has_rows and was_captured and not is_excluded and known.name not in survey.all_names
        )
        gone_ms = (remains.gone_ms or now_ms) if is_gone else 0
        return replace(remains, snapshot=snapshot.number, gone_ms=gone_ms)

    def _delete(self, known: TableState, due_ms: int) -> str | None:
        """Delete the records that have been needless since this time. Return why that failed."""
        assert known.description is not None
        topic = known.topic
        remains = self._state.remains[topic]
        snapshot = known.description.snapshot
        is_gone = 0 < remains.gone_ms <= due_ms
        due = [cut for cut in remains.cuts if cut.time_ms <= due_ms and snapshot.is_complete]
        if not due and not is_gone:
            return None
        # The topic of a table that is not followed may have been deleted, or have a new owner.
        if topic_problem(self._brokers, topic, self._state.last_records.get(topic, {})):
            self._state.change_remains(topic, cuts=(), gone_ms=0)
            return None
        if is_gone:
            keys = [TopicPartition(topic, number) for number in range(known.partition_count)]
            bounds = bounds_of(self._brokers, keys, is_committed=False)
            # The last commit marker stays, because a consumer's committed offset is before it.
            ends = self._state.end_offsets(topic)
            cut = {n: max(start, ends.get(n, 0)) for (_, n), (start, _) in bounds.items()}
            snapshot = Snapshot(max(remains.gone_ms, snapshot.number + 1), False, cut, cut)
            self._say(f"{known.name}: it no longer exists; emptying {topic} and its copies")
        else:
            cut = due[-1].offsets
        # Readers must know first that the table begins there, or they would report a loss.
        starts = {n: max(start, cut.get(n, 0)) for n, start in snapshot.start_offsets.items()}
        self._state.describe(known.name, snapshot=replace(snapshot, start_offsets=starts))
        self._writer.commit()
        results = delete_records(self._brokers, {TopicPartition(topic, n): cut[n] for n in cut})
        if errors := [each for each in results.values() if isinstance(each, ClientError)]:
            return f"the capture can't delete its old records, which needs DELETE: {errors[0]}"
        self._state.change_remains(topic, cuts=remains.cuts[len(due) :])
        return None

    def _send_again(self, known: TableState, survey: Survey, due_ms: int) -> str | None:
        """Send the rows again if values have been stale since this time. Return what to do if not.

        The last snapshot continues at its first row. So copies need not be built again.
        """
        is_due = 0 < self._state.remains[known.topic].stale_ms <= due_ms
        if not (is_due and known.key and known.is_followed and known.snapshot == "done"):
            return None
        if not self._rereads.is_small(survey.tables[known.name]):
            return (
                f"it is too large to read unasked; run `{snapshot_command(self._options, known)}`"
            )
        self._say(f"{known.name}: sending its rows again, so that compaction erases old values")
        self._state.change_table(known.name, snapshot="running", last_key=())
        self._state.change_remains(known.topic, stale_ms=0)
        return None
