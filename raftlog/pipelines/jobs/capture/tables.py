"""Keeps the state of each table in step with its definition in the database.

There is one rule. If the stream can't continue a table, the table is no longer followed, and it
gets a new snapshot as soon as it can be captured. After any other change without events,
the table stays followed, and has a warning until it is read again (rereads.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import msgspec
from psycopg.errors import LockNotAvailable

from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.admin.queries.topics import partition_count_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.records.captured.erasure import POLICY, alter_command, erasure_configs
from raftlog.clients.records.delivery_problems import why_key_needed
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime.logged import LogOnly

from .catalog import Table, Types
from .column_names import UNKNOWN, ambiguous_names, awaits_survey, former_names, numbers_by_name
from .database import Database, Survey
from .descriptions import Descriptions
from .encodings import Encodings
from .erasure import note_new_snapshot
from .events import Batch, TableEvents
from .hidden_columns import (
    hidden_among,
    pass_to_partitions,
    release,
    remember,
    remembered,
    with_doubted,
)
from .index_keys import has_excluded_key, may_use_index
from .options import CaptureOptions
from .pgoutput import Column, Lsn, Relation
from .requirements import Requirements, refuses_updates
from .rereads import Rereads
from .silent_changes import LOST_PARTITION, SilentChange, renamed_label, silent_changes
from .state import ColumnShape, SentColumns, State, TableState
from .topic_configs import switch_policy
from .verdicts import (
    AMBIGUOUS,
    LACKS_VALUES,
    NEEDS_SNAPSHOT,
    OTHER_COLUMNS,
    Verdict,
    judge_followed,
    judge_unfollowed,
)
from .visibility import sees_all, wait_until_visible

KEY_CHANGED = "its key has changed"
# They must fit the record with a table's state. With more, the whole table is read again.
UNFILLED_KEYS_BYTES_MAX = 200_000


class BegunSnapshot(NamedTuple):
    events: TableEvents
    truncates: bool  # True if it must begin with a `t`.
    number: int | None  # None if the capture writes no definitions.


class FollowedTables:
    """The tables of one attempt. All methods change `state`, and raise errors of the database."""

    def __init__(
        self,
        options: CaptureOptions,
        state: State,
        brokers: Brokers,
        database: Database,
        requirements: Requirements,
        encodings: Encodings,
        batch: Batch,
        say: Callable[[str], object],
    ) -> None:
        self.problems: dict[str, str] = {}  # By table, as of the last review.
        self.differing: dict[str, Verdict] = {}  # The wanted tables whose topics differ from them.
        self._options = options
        self._state = state
        self._brokers = brokers
        self._database = database
        self._requirements = requirements
        self._types = Types(database.connection)
        self._say = say
        self._descriptions = Descriptions(options, state, brokers, self._types, encodings)
        self._advised: set[str] = set()
        self._rereads = Rereads(database, waits=not options.until_end)
        self._surveyed: dict[str, Table] = {}
        self._relations: dict[int, Relation] = {}  # The last one of each table, by OID.
        # The transactions that have truncated each table, while it has a `truncated_lsn`.
        self._truncating_xids: dict[str, set[int]] = {}
        # The tables and columns that the stream has announced since the last survey began.
        self._sent_since_survey: set[tuple[str, tuple[tuple[str, int], ...]]] = set()
        self._new_events = partial(
            TableEvents,
            prefix=options.prefix,
            database=database.connection.info.dbname,
            encodings=encodings,
            batch=batch,
            notes_gaps=state.follows_migrations,
        )

    def note_survey(self, survey: Survey) -> None:
        self._surveyed = survey.tables
        self._descriptions.time_zone = survey.time_zone

    def note_survey_start(self) -> None:
        """Call this when the stream is at the LSN at which the survey began."""
        self._sent_since_survey.clear()
        self._descriptions.note_survey_start()

    def surveyed(self, known: TableState) -> Table | None:
        """Return the table as the last survey has found it, if it still has its name and key."""
        table = self._surveyed.get(known.name)
        is_same = table is not None and (table.root.oid, table.root.key) == (known.oid, known.key)
        return table if is_same else None

    def review(self, survey: Survey) -> None:
        """Compare the tables with a survey. The stream must be at the survey's LSN."""
        self.note_survey(survey)
        self.problems = self._requirements.problems(survey)
        self._remember_hidden_columns(survey)
        self._hide_renamed_columns(survey)
        for name, known in self._state.tables.items():
            if known.is_followed:
                self._review_table(name, known, survey)
        self._unpublish_unwanted(survey)
        self._protect_application(survey)
        self._refuse_shared_topics(survey)
        self._refuse_compacted_topics(survey)

    def pending(self, survey: Survey) -> list[Table]:
        """Judge the tables after a review, and return those that need a snapshot."""
        pending = [
            table
            for name, table in survey.tables.items()
            if name not in self.problems and self._needs_snapshot(table)
        ]
        for name, known in self._state.tables.items():
            if known.is_followed:
                self._judge(name)
            else:
                problem = self._problem_of(name)
                self._note_verdict(name, judge_unfollowed(known, survey, problem=problem))
        return pending

    def _remember_hidden_columns(self, survey: Survey) -> None:
        """Note by OID what is left out under the last name and the present name of each table."""
        state = self._state
        for name, known in state.tables.items():
            # An earlier release has left the hidden columns only in the state of a name.
            if known.is_followed or known.oid not in state.hidden_columns:
                excluded = self._excluded(name, known.shape.columns.values())
                remember(state, known.oid, known.shape, (*known.hidden, *excluded))
        for name, table in survey.tables.items():
            remember(state, table.root.oid, table.shape, self._excluded(name, table.columns))
            pass_to_partitions(state, table.root.oid, table.shape)
        existing = set(survey.all_names.values())
        state.hidden_columns = {
            oid: hidden for oid, hidden in state.hidden_columns.items() if oid in existing
        }

    def _excluded(self, name: str, columns: Iterable[Column | ColumnShape]) -> list[str]:
        return [each.name for each in columns if self._options.excludes(name, each.name)]

    def _hide_renamed_columns(self, survey: Survey) -> None:
        """Call this before the survey replaces the shapes, which have the earlier names."""
        by_oid = {table.root.oid: table for table in survey.tables.values()}
        for name, known in self._state.tables.items():
            table = by_oid.get(known.oid)
            if known.is_followed and table is not None and known.shape != table.shape:
                names = {number: each.name for number, each in table.shape.columns.items()}
                self._note_columns(name, known.columns, names)

    def _refuse_shared_topics(self, survey: Survey) -> None:
        """An earlier release could give a table the topic of one that it no longer followed."""
        tables = self._state.tables
        owners = {known.topic: name for name, known in tables.items() if known.is_followed}
        for name in filter(tables.__contains__, survey.tables):
            owner = owners.setdefault(tables[name].topic, name)
            if owner != name:
                self.problems.setdefault(name, f"{name}: {owner} has the same topic")

    def _refuse_compacted_topics(self, survey: Survey) -> None:
        """Events without a key need another policy. If the user chose the key, the user decides."""
        for name, table in survey.tables.items():
            if table.root.key or name in self.problems or not self._needs_snapshot(table):
                continue
            topic = self._state.topic_of(name, prefix=self._options.prefix)
            had_index = name in self._state.tables and self._state.tables[name].may_use_index
            if had_index and self._is_policy_hidden(topic):
                # If the brokers refused its events, that would stop all tables.
                self.problems[name] = (
                    f"{name}: it has lost its key, so the capture needs DESCRIBE_CONFIGS and "
                    f"ALTER_CONFIGS on {topic} to end its compaction"
                )
            elif not why_key_needed(self._brokers.session, topic):
                continue
            elif had_index and switch_policy(self._brokers, self._options, topic, has_key=False):
                self._say(f"{name} has lost its key, so {topic} is no longer compacted")
            else:
                alter = alter_command([topic], erasure_configs({}, has_key=False))
                self.problems[name] = (
                    f"{name}: it has no key, but its topic is compacted; give it a primary key, "
                    f"or run `{alter}`"
                )

    def _is_policy_hidden(self, topic: str) -> bool:
        configs = visible_configs(self._brokers, TOPIC, [topic], [POLICY])[topic]
        return not configs and partition_count_of(self._brokers, topic) > 0

    def uncaptured(self) -> dict[str, Problem]:
        """Return why each table that only a pattern names has no topic."""
        return {
            name: Problem(
                Cause.NOT_CAPTURED,
                name,
                f"it is not captured, because {self._problem_of(name)} (--exclude leaves it out)",
            )
            for name in self.problems
            if name not in self._state.tables and name not in self._options.tables
        }

    def _needs_snapshot(self, table: Table) -> bool:
        known = self._state.tables.get(table.name)
        if known is None or not known.is_followed or known.snapshot != "done":
            return True
        if not known.warnings:
            return bool(known.unfilled_keys)
        # A lock, or a migration that changes no value, must leave no work for an operator.
        if any(each.startswith((LACKS_VALUES, AMBIGUOUS)) for each in known.warnings):
            self._rereads.forget(table.name)
            return True
        return self._state.follows_migrations and self._rereads.is_due(table)

    def _unpublish_unwanted(self, survey: Survey) -> None:
        # Under a new name a table may still be wanted, and only its owner could publish it again.
        wanted = {table.root.oid for table in survey.tables.values()}
        for name, known in self._state.tables.items():
            if known.must_unpublish:
                with suppress(LockNotAvailable):  # The next survey tries again.
                    if known.oid not in wanted:
                        self._database.unpublish(known.oid)
                    self._state.change_table(name, must_unpublish=False)

    def _protect_application(self, survey: Survey) -> None:
        """Stop publishing the tables whose UPDATEs fail because they are published."""
        if not self._state.follows_migrations:
            return
        for name, table in survey.tables.items():
            if table.membership_oid is None or not refuses_updates(table):
                continue
            known = self._state.tables.get(name)
            has_left = False
            with suppress(LockNotAvailable):  # The next survey tries again.
                has_left = known is not None and self._database.unpublish(table.root.oid)
            if known and has_left and known.is_followed:
                self._give_up(name, "it has lost its replica identity, and left the publication")

    def _review_table(self, name: str, known: TableState, survey: Survey) -> None:
        table = survey.tables.get(name)
        if table is None or table.root.oid != known.oid:
            self._state.change_table(name, must_unpublish=True)
            is_wanted = self._options.wants(name)
            self._give_up(name, "it was dropped or renamed" if is_wanted else "it is not named")
        elif table.membership_oid != known.membership_oid or table.is_filtered:
            self._give_up(name, "its entry in the publication was changed")
        elif not table.is_listed and known.shape.schema_xid not in (0, table.shape.schema_xid):
            self._give_up(name, "it was outside its published schema for a time")
        elif table.published_ancestor or not table.root.is_logged:
            self._give_up(name, "the stream no longer has its changes")
        elif table.root.key != known.key or _may_have_new_order(known, table):
            self._give_up(name, KEY_CHANGED)
        elif table.nullable_key:
            self._give_up(name, "several of its rows may have the key null")
        else:
            if self._state.follows_migrations and known.description is None:
                self._opt_in(known, table)
            if table.shape != known.shape or known.truncated_lsn:
                self._compare(name, known, table, survey)
            if known.new_partitions:
                self._check_new_partitions(table, survey)
            is_current = survey.is_current(table)
            if is_current:
                self._check_sent_columns(table)
            unsurveyed = set(known.columns).difference(known.hidden, numbers_by_name(known))
            if unsurveyed and not known.unchecked:  # An earlier release has written those events.
                self.note_other_columns(known)
            has_changed = table.shape != known.shape
            self._descriptions.review(table, has_changed=has_changed, is_current=is_current)

    def _opt_in(self, known: TableState, table: Table) -> None:
        """Note what an earlier release may have left wrong in the topic."""
        # It did not record whether its warnings are about keys.
        self._state.change_table(table.name, needs_truncation=bool(known.warnings))
        has_whole_events = all(part.identity == "f" for part in table.parts)
        if not has_whole_events and self._database.may_have_large_values(table):
            self._state.warn(table.name, "its earlier events may lack large values")

    def _compare(self, name: str, known: TableState, table: Table, survey: Survey) -> None:
        hidden = {*known.hidden, *self._excluded(name, table.columns)}
        # A small table is read again, so that consumers without definitions get the new name too.
        may_rename = known.description is not None and not self._rereads.is_small(table)
        for change in silent_changes(
            known,
            table,
            hidden=hidden,
            truncating_xids=self._truncating_xids.get(name, ()),
            may_rename=may_rename,
            are_alike=self._types.are_alike,
            is_empty=self._database.is_empty,
        ):
            self._note_silent_change(name, change)
        self._rereads.note_change(name)
        # Keep the TRUNCATE until a survey has begun after it, and so shows the new files.
        is_truncation_seen = known.truncated_lsn < survey.start_lsn and survey.is_current(table)
        truncated_lsn = 0 if is_truncation_seen else known.truncated_lsn
        former = former_names(known, table.shape, may_rename=may_rename)
        self._state.change_table(
            name, shape=table.shape, truncated_lsn=truncated_lsn, former_names=former
        )

    def _check_new_partitions(self, table: Table, survey: Survey) -> None:
        """Find a partition that has got rows and has left again between two surveys."""
        later = {}
        for oid, xid in self._state.tables[table.name].new_partitions.items():
            if oid in table.part_oids:
                continue
            if sees_all(survey.look.snapshot, [xid]):
                self._note_silent_change(table.name, LOST_PARTITION)
            else:
                later[oid] = xid
        self._state.change_table(table.name, new_partitions=later)

    def _check_sent_columns(self, table: Table) -> None:
        """Compare the columns that the stream had before a survey began with what that found."""
        name = table.name
        known = self._state.tables[name]
        later = tuple(
            each for each in known.unchecked if (name, each.columns) in self._sent_since_survey
        )
        unknown: set[str] = set()
        ambiguous: set[str] = set()
        for sent in (each for each in known.unchecked if each not in later):
            unknown |= dict(sent.columns).keys() - numbers_by_name(known)
            ambiguous.update(ambiguous_names(sent, known, table.dropped_numbers, self._types))
        if known.description is None:
            if ambiguous or unknown.difference(known.hidden):
                self.note_other_columns(known)
        elif ambiguous and not known.warnings:
            self._state.warn(name, f"{AMBIGUOUS} {', '.join(sorted(ambiguous))}")
        former = known.former_names | dict.fromkeys(sorted(unknown), UNKNOWN)
        self._state.change_table(name, unchecked=later, former_names=former)

    def _note_silent_change(self, name: str, change: SilentChange) -> None:
        self._state.warn(name, f"{change.text}, which can change rows without events")
        if change.removes_keys:
            self._state.change_table(name, needs_truncation=True)

    def _give_up(self, name: str, reason: str) -> None:
        self._state.change_table(name, is_followed=False)
        self._note_verdict(name, Verdict("stopped", NEEDS_SNAPSHOT, is_repairing=True))
        self._say(LogOnly(f"{name}: {reason}, so {NEEDS_SNAPSHOT}"))

    def _judge(self, name: str) -> None:
        verdict = judge_followed(
            self._options,
            self._state.tables[name],
            self._surveyed.get(name),
            problem=self._problem_of(name),
            follows_migrations=self._state.follows_migrations,
            is_too_large=name in self._rereads.too_large,
        )
        self._note_verdict(name, verdict)

    def _problem_of(self, name: str) -> str | None:
        return self.problems[name].removeprefix(f"{name}: ") if name in self.problems else None

    def _note_verdict(self, name: str, verdict: Verdict) -> None:
        fields = verdict._asdict()
        del fields["code"]
        self._state.describe(name, **fields)
        if verdict.difference and name in self._surveyed:
            self.differing[name] = verdict
        else:
            self.differing.pop(name, None)

    def _warn(self, name: str, warning: str) -> None:
        """Note what the stream has found, so that it is committed with the events."""
        if self._state.tables[name].is_followed:
            self._state.warn(name, warning)
            self._judge(name)

    def note_other_columns(self, known: TableState) -> None:
        if not self._state.tables[known.name].warnings:
            self._warn(known.name, OTHER_COLUMNS)

    def note_unfilled(self, name: str, keys: Iterable[tuple[str, ...]]) -> None:
        """Remember rows whose events lack large values, unless the table needs a snapshot."""
        known = self._state.tables[name]
        if known.warnings or not known.is_followed:
            return
        unfilled = tuple(dict.fromkeys((*known.unfilled_keys, *keys)))
        if len(msgspec.json.encode(unfilled)) > UNFILLED_KEYS_BYTES_MAX:
            self._state.warn(name, LACKS_VALUES)
            unfilled = ()
        self._state.change_table(name, unfilled_keys=unfilled)
        self._judge(name)

    def begin_filling(self, table: Table) -> TableEvents | None:
        """Return the events for the unfilled rows, or None if the table needs all its rows."""
        known = self._state.tables.get(table.name)
        if known is None or not known.is_followed or known.snapshot != "done" or known.warnings:
            return None
        events = self._events(table.name, table.columns)
        return events if events.key_form == known.key_form else None

    def note_filled(self, name: str, count: int) -> None:
        self._state.change_table(name, unfilled_keys=self._state.tables[name].unfilled_keys[count:])
        self._judge(name)

    def take_requests(self, request_ids: Mapping[str, str]) -> None:
        for name, request_id in request_ids.items():
            known = self._state.tables.get(name)
            if known is not None and known.request_id != request_id:
                self._state.change_table(name, snapshot="requested", request_id=request_id)

    def begin_snapshot(self, table: Table, *, partition_count: int) -> BegunSnapshot:
        """Follow a table as it is now."""
        known = self._state.tables.get(table.name)
        assert table.membership_oid is not None
        begun = TableState(
            table.schema,
            table.table,
            self._state.topic_of(table.name, prefix=self._options.prefix),
            is_followed=True,
            snapshot="running",
            oid=table.root.oid,
            membership_oid=table.membership_oid,
            key=table.root.key,
            may_use_index=may_use_index(table, known),
            is_successor=known is not None and known.oid not in (0, table.root.oid),
            partition_count=partition_count,
            shape=table.shape,
            request_id="" if known is None else known.request_id,
            description=None if known is None else known.description,
        )
        # A column that was left out comes back only with a snapshot that the user has asked for.
        if known is not None and known.snapshot != "requested":
            hidden = tuple(name for name in known.hidden if name not in begun.key)
            begun = msgspec.structs.replace(
                begun, columns=known.columns, hidden=hidden, doubted=known.doubted
            )
        elif known is not None and known.oid == begun.oid:
            release(self._state, begun.oid)
        if known is None or not known.is_followed:
            names = remembered(self._state, begun.oid, table.shape)
            begun = with_doubted(self._options, begun, names)
        self._state.tables[table.name] = begun
        if known is None:
            self._state.change_remains(begun.topic, only_inserts_ms=0)
        else:
            note_new_snapshot(self._state, known)
        events = self._events(table.name, table.columns)
        self._state.change_table(table.name, key_form=events.key_form)
        self._rereads.forget(table.name)

        truncates = known is not None and not _has_same_keys(known, events.key_form, table, begun)
        was_wrong = known is not None and bool(known.is_repair or known.warnings or known.doubted)
        self._state.change_table(table.name, is_repair=truncates or was_wrong)
        number = self._descriptions.begin_snapshot(table, truncates=truncates)
        self._judge(table.name)
        return BegunSnapshot(events, truncates, number)

    def complete_snapshot(self, name: str) -> None:
        self._state.change_table(name, last_key=None, snapshot="done", is_repair=False)
        self._judge(name)

    def continue_snapshot(self, table: Table) -> TableEvents | None:
        """Return the events for the next rows, or None if the snapshot must begin."""
        known = self._state.tables.get(table.name)
        if known is None or not known.is_followed or known.snapshot != "running":
            return None
        if known.last_key is None:
            return None
        events = self._events(table.name, table.columns)
        return events if events.key_form == known.key_form else None

    def events_of(self, relation: Relation, xid: int) -> TableEvents | None:
        name = self._name_of(relation.oid)
        if name is None:
            return None
        known = self._state.tables[name]
        if relation.name != name:  # Its changes go to the old topic until the next survey.
            excluded = self._excluded(relation.name, relation.columns)
            known = with_doubted(self._options, known, excluded)
            self._state.tables[name] = known
        has_key = relation.has_full_identity or bool(known.key)
        is_key_usable = has_key and not has_excluded_key(known, self._options)
        if is_key_usable and relation.identity.issuperset(known.key):
            events = self._events(name, relation.columns, self._catalog_names(known, xid))
            if events.key_form == known.key_form:
                self._note_relation(known, relation)
                return events
        self._give_up(name, KEY_CHANGED)
        return None

    def _catalog_names(self, known: TableState, xid: int) -> dict[int, str] | None:
        """Return the names of the columns after a transaction, if it may rename a hidden one."""
        if not known.hidden and not self._excluded(known.name, known.shape.columns.values()):
            return None
        wait_until_visible(self._database.connection, [xid])
        return self._database.column_names(known.oid)

    def _note_relation(self, known: TableState, relation: Relation) -> None:
        """Keep the columns for the next survey. The stream announces them after each migration."""
        if self._relations.get(relation.oid) is relation:
            return
        self._relations[relation.oid] = relation
        columns = tuple((each.name, each.type_oid) for each in relation.columns)
        self._sent_since_survey.add((known.name, columns))
        if all(each.columns != columns for each in known.unchecked):
            sent = SentColumns(columns, known.shape.columns, known.shape.last_number)
            self._state.change_table(known.name, unchecked=(*known.unchecked, sent))
        if not known.warnings and awaits_survey(self._state.tables[known.name]):
            self._judge(known.name)

    def note_truncation(self, oid: int, *, lsn: Lsn, xid: int) -> None:
        if (name := self._name_of(oid)) is not None:
            if not self._state.tables[name].truncated_lsn:
                self._truncating_xids.pop(name, None)
            self._truncating_xids.setdefault(name, set()).add(xid)
            self._state.change_table(name, truncated_lsn=lsn)

    def note_partition(self, oid: int, *, partition_oid: int, xid: int) -> None:
        name = self._name_of(oid)
        if name is not None and partition_oid not in self._state.tables[name].shape.files:
            partitions = {partition_oid: xid} | self._state.tables[name].new_partitions
            self._state.change_table(name, new_partitions=partitions)

    def _name_of(self, oid: int) -> str | None:
        tables = self._state.tables.items()
        return next((name for name, each in tables if each.is_followed and each.oid == oid), None)

    def _events(
        self, name: str, columns: Sequence[Column], catalog_names: Mapping[int, str] | None = None
    ) -> TableEvents:
        self._note_columns(name, tuple(column.name for column in columns), catalog_names)
        known = self._state.tables[name]
        types = {
            each: None if each in known.hidden else self._types.of(oid, modifier)
            for each, oid, modifier in columns
        }
        self._descriptions.note_events(known, types)
        return self._new_events(
            known,
            types,
            on_placeholder=partial(self._note_placeholder, name),
            on_label=partial(self._note_label, name),
        )

    def _note_label(self, name: str, enum_oid: int, label: str) -> None:
        """Surveys miss an enum value that is added and renamed between two of them."""
        known = self._state.tables[name]
        oid = self._types.label_oid(enum_oid, label)
        if oid is None:
            if known.is_followed and (table := self.surveyed(known)) is not None:
                self._note_silent_change(name, renamed_label(label, table))
                self._judge(name)
        elif oid not in known.shape.labels:  # The next survey compares it.
            shape = msgspec.structs.replace(known.shape, labels=known.shape.labels | {oid: label})
            self._state.change_table(name, shape=shape)

    def _note_columns(
        self, name: str, columns: tuple[str, ...], catalog_names: Mapping[int, str] | None
    ) -> None:
        known = self._state.tables[name]
        hidden, doubted = hidden_among(self._options, known, columns, catalog_names)
        doubted = (*known.doubted, *doubted)
        self._state.change_table(
            name, columns=columns, hidden=tuple(sorted(hidden)), doubted=doubted
        )
        remember(self._state, known.oid, known.shape, hidden)

    def _note_placeholder(self, name: str, is_new_key: bool) -> None:
        if is_new_key:
            self._warn(name, "a row got a new key, and its event lacks a large value")
        if name not in self._advised and not self._state.follows_migrations:
            self._advised.add(name)
            self._say(
                f"{name}: updates have a placeholder for large values that they do not change; "
                "they have the values with --follow-migrations, or with REPLICA IDENTITY FULL"
            )


def _has_same_keys(old: TableState, key_form: str, table: Table, new: TableState) -> bool:
    """True if each key in the topic is still in the table, and stays in its partition."""
    if not old.is_followed or not old.key or old.needs_truncation:
        return False
    snapshot = None if old.description is None else old.description.snapshot
    # A capture that does not follow migrations has no description, and always truncates.
    if snapshot is None or (snapshot.truncates and not snapshot.is_complete):
        return False
    # An earlier release may have missed a partition that came and went between two surveys.
    if old.snapshot == "requested" and table.root.kind == "p":
        return False
    return (old.key_form, old.partition_count) == (key_form, new.partition_count)


def _may_have_new_order(known: TableState, table: Table) -> bool:
    """True if a column of the key was altered during a snapshot, for example its collation."""
    return known.snapshot == "running" and any(
        column.name in known.key and table.shape.columns.get(number) != column
        for number, column in known.shape.columns.items()
    )
