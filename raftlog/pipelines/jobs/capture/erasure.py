"""Removes the deleted values that compaction would leave in a topic for ever.

By default, time removes only what the source has deleted, overwritten or truncated, and creates no
event. All else needs --erase. Even then, a table that exists under any name is never emptied.

A wrong clock of the capture must not empty a table early. If it is behind, the period begins by the
database's clock. If it is ahead, the brokers refuse the commit that precedes the deletion, because
of `message.timestamp.after.max.ms`.

See clients/records/captured/erasure.py for the period.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping

from msgspec.structs import replace

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import iso_time
from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.admin.queries.offsets import bounds_of, delete_records
from raftlog.clients.admin.queries.topics import partition_count_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.captured.definitions import Cut, Erasure, Snapshot
from raftlog.clients.records.captured.erasure import (
    CONFIGS,
    PERIOD_MS_DEFAULT,
    POLICY,
    SEGMENT_MS,
    cut_period_ms_of,
    keep_command,
    resend_wait_ms,
)

from .database import Survey
from .options import CaptureOptions, matches
from .rereads import Rereads
from .state import Remains, State, TableState
from .topic_configs import compaction_advice, switch_policy
from .topics import topic_problem
from .verdicts import judge_unfollowed, snapshot_command
from .writer import Writer


def has_erased(state: State, brokers: Brokers) -> bool:
    """True if the capture had --erase at its last run. Raises ClientError."""
    if state.identity is None or state.identity.erases is not None:
        return state.erases
    # 0.5.0 had no option, and erased each topic with a period. Earlier releases have no remains.
    configs = visible_configs(brokers, TOPIC, state.remains, CONFIGS)
    return any(
        cut_period_ms_of(own) if own else partition_count_of(brokers, topic)
        for topic, own in configs.items()
    )


def note_upgrade(state: State) -> None:
    """Let the waits of dropped tables begin again, because 0.5.0 has not warned of them."""
    for topic, remains in state.remains.items():
        was_captured = remains.was_captured or remains.gone_ms > 0
        state.change_remains(topic, gone_ms=0, was_captured=was_captured, only_inserts_ms=None)


def note_new_snapshot(state: State, old: TableState) -> None:
    """Forget the stale values that a snapshot replaces. `old` is the table before it began.

    Without a key, no compaction rewrites the segment with the `t`. If that file may also have
    deleted values, --erase needs a second snapshot, which begins in a later segment.
    """
    now_ms = time.time_ns() // 1_000_000
    deleted_ms = state.remains.get(old.topic, Remains()).deleted_ms
    is_migrated = bool(old.warnings) or not old.is_followed
    shares_segment = is_migrated or deleted_ms > now_ms - SEGMENT_MS
    stays_stale = state.erases and shares_segment and not state.tables[old.name].key
    state.change_remains(old.topic, stale_ms=now_ms if stays_stale else 0, deleted_ms=0)
    state.remains[old.topic] = state.remains[old.topic].with_change(now_ms)


def _with_cuts(remains: Remains, known: TableState, now_ms: int, *, erases: bool) -> Remains:
    """Add the cut of a new snapshot. Without --erase, spare the table that this one has replaced.

    That may have been dropped by mistake. Only the last one is spared, or else the topic of a table
    that is built again each night would grow for ever.
    """
    assert known.description is not None
    snapshot = known.description.snapshot
    start = Cut(snapshot.number, snapshot.start_offsets)
    if remains.replaced and not start.covers(remains.replaced):  # The topic has lost records.
        remains = replace(remains, replaced=None)
    earlier = remains.replaced
    if snapshot.number != remains.snapshot and any(start.offsets.values()):
        remains = remains.with_cut(start)
        if known.is_successor:
            remains = replace(remains, replaced=start)

    spared = None if erases else remains.replaced
    if spared:
        others = tuple(cut for cut in remains.cuts if cut.offsets != spared.offsets)
        remains = replace(remains, cuts=others)
    # A table that is no longer spared gets a whole period from now.
    if earlier and earlier != spared and not any(cut.covers(earlier) for cut in remains.cuts):
        remains = remains.with_cut(Cut(now_ms, earlier.offsets))
    return remains


class Eraser:
    """Erases for one attempt. Methods raise ClientError and psycopg.Error.

    The `Remains` of a topic have its states. Several can hold at once.

    | state    | it begins with                | by default         | with --erase                |
    |----------|-------------------------------|--------------------|-----------------------------|
    | cut      | a `t`, or a later snapshot    | 1 period: delete   | the same                    |
    |          |                               | all before it      |                             |
    | stale    | an event with `before` or an  | stays until the    | 2 periods: send the rows    |
    |          | old key; a dropped column     | next snapshot      | again, for compaction       |
    | stale,   | an UPDATE, DELETE or TRUNCATE | stays until the    | 1 period: a `t` and a       |
    | no key   |                               | next snapshot      | snapshot, which is a cut    |
    | gone     | DROP TABLE                    | stays              | 1 period: empty the topic   |
    |          |                               |                    | and its copies              |
    | renamed  | RENAME, SET SCHEMA            | stays              | stays, until it is dropped  |
    | replaced | another table takes the name  | stays until the    | a cut                       |
    |          |                               | next cut           |                             |
    | keyless  | a table gets a key            | after its cut:     | the same                    |
    |          |                               | begin compaction   |                             |

    Each wait is published in the table's definition, so that `doctor` can warn before it ends.

    An example with a period of 9 days:

        day 0   TRUNCATE writes a `t` at offset 50: `cuts` has (day 0, 50).
        day 1   An UPDATE has `before`: `stale_ms` is day 1.
        day 7   `doctor` warns the readers that are before offset 50.
        day 9   The offsets up to 49 are deleted. By default, nothing more ever happens.
        day 19  With --erase, all rows come again. Compaction removes the UPDATE by day 28.
        day 30  DROP TABLE: with --erase, `gone_ms` is day 30, and `doctor` warns of day 39.
        day 39  An empty snapshot empties the copies, and all records are deleted.
    """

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
        self._announced: set[tuple[str, int]] = set()  # Each dropped table, and when it is due.

    def review(self, survey: Survey, followed: set[str], *, database_ms: int) -> Iterator[str]:
        """Do what is due, and yield a warning for each table where that is not possible.

        `followed` has the tables that were followed until this survey.
        """
        now_ms = time.time_ns() // 1_000_000
        described = [each for each in self._state.tables.values() if each.description]
        for known in described:
            remains = self._observed(known, survey, followed, max(now_ms, database_ms))
            self._state.remains[known.topic] = remains
        topics = [each.topic for each in described if self._waits_since_ms(each)]
        configs = visible_configs(self._brokers, TOPIC, topics, CONFIGS)
        for known in described:
            own = configs.get(known.topic)
            if own is not None and (problem := self._erase(known, own, survey, now_ms)):
                yield f"{known.topic} keeps values that {known.name} no longer has: {problem}"
            self._publish(known)

    def _waits_since_ms(self, known: TableState) -> int:
        """Return when the oldest wait of a table began, or 0 if it has none."""
        remains = self._state.remains[known.topic]
        stale_ms = remains.stale_ms if self._state.erases else 0
        cuts = filter(None, (*remains.cuts, remains.keyless))
        times_ms = (stale_ms, remains.gone_ms, *(cut.time_ms for cut in cuts))
        return min(filter(None, times_ms), default=0)

    def _erase(
        self, known: TableState, configs: Mapping[str, str], survey: Survey, now_ms: int
    ) -> str | None:
        """Do what is due for one table. Return why that is not possible."""
        period_ms = cut_period_ms_of(configs)
        if period_ms is None:
            is_overdue = self._waits_since_ms(known) < now_ms - PERIOD_MS_DEFAULT
            if not configs and is_overdue and partition_count_of(self._brokers, known.topic):
                return "the capture needs DESCRIBE_CONFIGS and DELETE on that topic"
            if configs:  # If the topic gets a period later, the user has all of it to object.
                self._state.change_remains(known.topic, gone_ms=0)
            return None
        gone_ms = self._state.remains[known.topic].gone_ms
        if gone_ms and now_ms < gone_ms + period_ms:
            self._announce(known, gone_ms + period_ms)
        problem = self._delete(known, now_ms - period_ms)
        self._begin_compaction(known, configs, now_ms - period_ms)
        if self._state.erases and (wait_ms := resend_wait_ms(configs, has_key=bool(known.key))):
            problem = self._send_again(known, survey, now_ms - wait_ms) or problem
        return problem

    def _announce(self, known: TableState, due_ms: int) -> None:
        if (known.name, due_ms) not in self._announced:
            self._announced.add((known.name, due_ms))
            self._say(
                f"{known.name}: it was dropped, so {known.topic} and its copies will be emptied "
                f"at {iso_time(due_ms)}; to keep them, run `{keep_command(known.topic)}`"
            )

    def _publish(self, known: TableState) -> None:
        state = self._state
        remains = state.remains[known.topic]
        emptying = Cut(remains.gone_ms, state.end_offsets(known.topic)) if remains.gone_ms else None
        erasure = Erasure(
            state.erases,
            remains.cuts,
            emptying,
            remains.stale_ms,
            remains.replaced,
            remains.only_inserts_ms,
            awaits_compaction=remains.keyless is not None and known.is_followed,
        )
        state.describe(known.name, erasure=erasure)

    def _observed(
        self, known: TableState, survey: Survey, followed: set[str], now_ms: int
    ) -> Remains:
        """Return the remains of a table, with what has happened since the last review."""
        remains = self._state.remains.get(known.topic, Remains())
        assert known.description is not None
        snapshot = known.description.snapshot
        remains = _with_cuts(remains, known, now_ms, erases=self._state.erases)
        if not known.key:
            remains = replace(remains, keyless=None)
        if remains.only_inserts_ms is None:  # After an upgrade, or when rows were sent again.
            remains = remains.with_change(now_ms)
        if table := survey.tables.get(known.name):
            count = len(table.dropped_numbers) + len(known.hidden)
            # The columns that a first snapshot lacks have never been in the topic.
            if count > remains.absent_count and remains.snapshot:
                remains = remains.with_stale_values(now_ms, has_key=bool(known.key))
            remains = replace(remains, absent_count=count)
        # The topic of a table that was left out before its drop stays. It may be the last copy.
        was_captured = known.name not in survey.all_names and (
            remains.was_captured or known.name in followed or self._options.wants(known.name)
        )
        # Without --erase no wait begins, so a later --erase still leaves a whole period to object.
        is_gone = self._state.erases and was_captured and self._may_empty(known, survey)
        gone_ms = (remains.gone_ms or now_ms) if is_gone else 0
        return replace(
            remains, snapshot=snapshot.number, gone_ms=gone_ms, was_captured=was_captured
        )

    def _may_empty(self, known: TableState, survey: Survey) -> bool:
        """True if the topic has rows of a table that is surely dropped, and is not excluded."""
        assert known.description is not None
        if not known.oid:  # This is another server, where it may exist under another name.
            return False
        if any(matches(known.name, each) for each in self._options.excluded_tables):
            return False
        starts = known.description.snapshot.start_offsets
        ends = self._state.end_offsets(known.topic)
        has_rows = any(end > starts.get(n, 0) for n, end in ends.items())
        return has_rows and judge_unfollowed(known, survey, problem=None).status == "dropped"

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
            self._state.change_remains(topic, cuts=(), gone_ms=0, replaced=None)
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
        if remains.replaced and (is_gone or due[-1].covers(remains.replaced)):
            self._state.change_remains(topic, replaced=None)
        if is_gone:
            self._state.change_remains(topic, cuts=(), gone_ms=0, stale_ms=0)
        else:
            self._state.change_remains(topic, cuts=remains.cuts[len(due) :])
        return None

    def _begin_compaction(self, known: TableState, configs: Mapping[str, str], due_ms: int) -> None:
        """Compact a topic that has had a key since this time, if its earlier events are deleted."""
        assert known.description is not None
        keyless = self._state.remains[known.topic].keyless
        if keyless is None or keyless.time_ms > due_ms or not known.is_followed:
            return
        if "compact" not in configs[POLICY]:
            key = TopicPartition(known.topic, 0)  # A table without a key uses only this one.
            start, _ = bounds_of(self._brokers, [key], is_committed=False)[key]
            # The snapshot begins at a lower offset if the topic has lost records.
            snapshot_start = known.description.snapshot.start_offsets.get(0, 0)
            if start < min(keyless.offsets.get(0, 0), snapshot_start):
                return
            if switch_policy(self._brokers, self._options, known.topic, has_key=True):
                self._say(f"{known.name}: {known.topic} is compacted from now on")
            else:
                self._say(compaction_advice(known))
        self._state.change_remains(known.topic, keyless=None)

    def _send_again(self, known: TableState, survey: Survey, due_ms: int) -> str | None:
        """Send the rows again if values have been stale since this time. Return what to do if not.

        With a key, the last snapshot continues at its first row. So copies need not be built again.
        """
        is_due = 0 < self._state.remains[known.topic].stale_ms <= due_ms
        if not (is_due and known.is_followed and known.snapshot == "done"):
            return None
        if not self._rereads.is_small(survey.tables[known.name]):
            return (
                f"it is too large to read unasked; run `{snapshot_command(self._options, known)}`"
            )
        self._say(f"{known.name}: sending its rows again, to erase old values")
        self._state.change_table(known.name, snapshot="running", last_key=() if known.key else None)
        self._state.change_remains(known.topic, stale_ms=0, only_inserts_ms=None)
        return None
