"""Begins an attempt: checks everything, takes the capture over, and creates the slot if needed."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Final

from msgspec.structs import replace

from raftlog.base.text.pasting import joined
from raftlog.clients.admin.queries.topics import partition_count_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.captured.definition_reader import DefinitionReader
from raftlog.pipelines.jobs.runtime.consent import Incident, event_of
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.work import Fenced, PossibleLoss

from .addresses import address_to_store
from .checks import (
    check_options,
    idle_exclusions,
    problems_of,
    requirements_of,
    will_follow_migrations,
)
from .continuity import check_history, check_publication, check_slot, unknown_slot
from .database import Database, Server
from .erasure import has_erased, note_upgrade
from .index_keys import unknown_table
from .losses import InvalidSlot, Loss, TablesOmitted
from .options import CaptureOptions, distinct_topic, usual_topic
from .progress import Blocker, Progress
from .state import VERSION, Identity, State, TableState
from .topic_configs import end_earlier_retention
from .topics import (
    ensure_definitions_topic,
    ensure_state_topic,
    has_records_after,
    read_state,
    topic_problem,
)
from .upgrades import continue_after_upgrade
from .writer import Writer

# A broker with stale metadata can make a topic look short or missing for a moment.
SECOND_LOOK_AFTER_S: Final = 2.0
REFUSAL_CHARS_MAX: Final = 1900  # The error in a report has room for this.
REFUSAL_LINE_CHARS_MAX: Final = 800
KEEPS_ERASING: Final = (
    "--erase is still on, from an earlier start or from raftlog 0.5.0: this capture empties the "
    "topics and copies of dropped tables, and sends rows again. To turn it off, start it with "
    "--no-erase, or with `erase = false` in its job"
)


class Starter:
    """Starts the attempts of one process. All methods raise ClientError and psycopg.Error."""

    def __init__(self, options: CaptureOptions, progress: Progress) -> None:
        self.accepted: list[Loss] = []  # The next start copies their tables again.
        self._options = options
        self._progress = progress
        self._claimed: Identity | None = None
        self._writer: Writer | None = None

    @contextmanager
    def announcing_loss(self) -> Iterator[None]:
        """Let a `Loss` pass only if it is accepted. Announce all that stops the capture."""
        try:
            yield
        except Loss as loss:
            assert self._writer is not None
            doubt = loss.doubt(self._writer.state)
            # A start that copies all tables again also covers the losses of single topics.
            is_covered = loss.tables is not None and self._copies_all_again
            if not isinstance(loss, InvalidSlot) and (is_covered or self._options.accepts(doubt)):
                raise
            stop = self._options.with_id(doubt, loss.stop(self._options))
            self._announce(stop)
            raise stop from None
        except PossibleLoss as error:
            self._announce(error)
            raise
        finally:
            self._writer = None

    @property
    def _copies_all_again(self) -> bool:
        return any(loss.tables is None for loss in self.accepted)

    def _announce(self, stop: PossibleLoss) -> None:
        """Write a stop into the definitions, if the cluster allows that."""
        if self._writer is not None:
            with suppress(ClientError):
                self._writer.announce_stop(str(stop))

    def start(
        self,
        brokers: Brokers,
        database: Database,
        server: Server,
        on_wait: Callable[[float], object],
    ) -> Writer:
        """Return the writer, with a state from which the stream and the topics can continue."""
        # A wrong command must not disturb the running capture, so these checks precede the fence.
        self._check_command(read_state(brokers, self._options.name), brokers, database, server)
        ensure_state_topic(brokers, self._options.name)
        writer = self._writer = Writer(
            brokers, self._options.name, on_wait, is_continuous=not self._options.until_end
        )
        state = writer.state
        self._check_owner(state)

        for loss in self.accepted:
            loss.accept(state)
        continue_after_upgrade(state, database, self._progress.say)
        self._check_database(state, database)
        self._check_topics(state, brokers, database)
        follows_migrations = will_follow_migrations(self._options, state)
        if follows_migrations:
            ensure_definitions_topic(brokers, self._options.prefix)
        erases = self._choose_erasure(state, brokers)
        self._claim(writer, database, follows_migrations=follows_migrations, erases=erases)
        self._progress.has_begun = True
        if database.slot() is None:
            self._create_slot(state, database)
        return writer

    def _check_command(
        self, state: State, brokers: Brokers, database: Database, server: Server
    ) -> None:
        options = self._options
        self._check_owner(state)
        if self._claimed is not None and state.position.lsn:
            return
        if problems := problems_of(options, state, brokers, database, server, is_strict=False):
            raise self._refusal(problems)
        for pattern in idle_exclusions(options, state, database):
            self._progress.say(f"--exclude {pattern} matches none of the tables of the patterns")
        survey = database.survey(state.tables)
        omitted = [
            name
            for name, table in state.tables.items()
            if table.is_followed and name in survey.all_names and not options.wants(name)
        ]
        if omitted:
            stop = TablesOmitted(
                f"the capture {options.name} also follows {', '.join(omitted)}. Name all its "
                "tables, use another --name for a second capture, "
                f"or use {options.command_for('accept-loss')} to stop following the others"
            )
            options.require(Incident(event_of(state.identity, sorted(omitted))), stop)
        for name in omitted:
            self._progress.say(
                f"{name} is not named or is excluded, so its topic gets no more changes"
            )
        requirements = requirements_of(options, database, server)
        for risk in requirements.migration_risks(survey, is_first_start=not state.position.lsn):
            self._progress.say(risk)

    def _refusal(self, problems: list[str]) -> ClientError:
        """Return the error for these problems. If they are too long for it, each gets a line."""
        *earlier, last = problems
        text = joined(problems)
        is_readable = max(map(len, text.splitlines())) <= REFUSAL_LINE_CHARS_MAX
        if (is_readable and len(text) <= REFUSAL_CHARS_MAX) or not earlier:
            return ClientError(text)
        for problem in earlier:
            self._progress.say(LogOnly(problem))
        return ClientError(f"the capture has printed {len(problems)} problems; the last is: {last}")

    def _check_owner(self, state: State) -> None:
        check_options(self._options, state)
        claimed = self._claimed
        if claimed and state.identity and state.identity.generation > claimed.generation:
            raise Fenced(
                f"another process has taken over the capture {self._options.name}, "
                "so this one ends. Nothing is lost"
            )

    def _check_database(self, state: State, database: Database) -> None:
        name = self._options.slot
        slot = database.slot()
        if state.identity is not None:
            check_history(state.identity, state.position, database.history())
            check_slot(name, slot, state.position)
            check_publication(name, database.publication(), state.identity, state.position)
            return
        check_slot(name, slot, state.position)
        if slot is not None and slot.active_pid is not None:
            raise ClientError(
                f"process {slot.active_pid} of the database reads the slot {name}, but not for "
                "this cluster; use another --name"
            )
        if slot is not None and not self._copies_all_again:
            raise unknown_slot(name, slot, self._options.name)

    def _check_topics(self, state: State, brokers: Brokers, database: Database) -> None:
        """Raise Loss unless each topic ends where the state says, and each new one is empty."""
        tables = self._new_tables(state, brokers, database)
        tables |= {name: table for name, table in state.tables.items() if table.is_followed}

        def problem_of(table: TableState) -> str | None:
            return topic_problem(brokers, table.topic, state.last_records.get(table.topic, {}))

        suspects = {name: table for name, table in tables.items() if problem_of(table)}
        for name in self._left_by_removed_capture(state, suspects, brokers, database):
            self._progress.say(f"{name}: a removed capture has left its topic, which begins again")
            state.tables[name] = suspects.pop(name)
        if suspects:
            time.sleep(SECOND_LOOK_AFTER_S)
        problems = {name: text for name, table in suspects.items() if (text := problem_of(table))}
        if problems:
            raise Loss(next(iter(problems.values())), {name: tables[name] for name in problems})

    def _new_tables(
        self, state: State, brokers: Brokers, database: Database
    ) -> dict[str, TableState]:
        """Return the tables that the state lacks, each with a topic that it may have had before."""
        tables = {}
        used_topics = {table.topic for table in state.tables.values()}
        for name, table in database.survey(state.tables).tables.items():
            if name in state.tables:
                continue
            topic = distinct_topic(self._options.prefix, name)
            if not partition_count_of(brokers, topic):
                topic = usual_topic(self._options.prefix, name)
            if topic not in used_topics:
                used_topics.add(topic)
                tables[name] = unknown_table(brokers.session, table, topic)
        return tables

    def _left_by_removed_capture(
        self, state: State, tables: Mapping[str, TableState], brokers: Brokers, database: Database
    ) -> list[str]:
        """Return the new tables whose topics end as a removed capture of this database left them.

        The user has agreed at the removal that changes get lost. So a snapshot may replace them.
        """
        new = {name: table for name, table in tables.items() if name not in state.tables}
        if not new:
            return []
        source = (database.history().system_id, database.connection.info.dbname)
        definitions = DefinitionReader(brokers)
        return [
            name
            for name, table in new.items()
            if (left := definitions.of(table.topic)) is not None
            and (left.status, left.name, left.format) == ("removed", name, self._options.format)
            and (left.system_id, left.database) == source
            and not has_records_after(brokers, table.topic, left.final_offsets)
        ]

    def _choose_erasure(self, state: State, brokers: Brokers) -> bool:
        """Return True if this run erases. Say so, unless its own command asks for that."""
        chosen = self._options.erases
        was_on = has_erased(state, brokers)
        if was_on and chosen is None and self._claimed is None:
            self._progress.say(LogOnly(KEEPS_ERASING))
        is_upgraded = state.identity is not None and state.identity.erases is None
        if is_upgraded:
            note_upgrade(state)
        if was_on and (is_upgraded or chosen is False):
            # Retention is how 0.5.0 erases a table without a key, so there it ends with erasure.
            tables = [each for each in state.tables.values() if each.key or chosen is False]
            for line in end_earlier_retention(brokers, self._options, state, tables):
                self._progress.say(line)
        return was_on if chosen is None else chosen

    def _claim(
        self, writer: Writer, database: Database, *, follows_migrations: bool, erases: bool
    ) -> None:
        """Commit this process as the owner of the capture.

        The slot is created only afterwards, so a crash never leaves a slot without a state.
        """
        options = self._options
        state = writer.state
        identity = state.identity or Identity(
            VERSION, secrets.token_hex(8), options.prefix, options.format
        )
        # A slot can't be read from a time at which its publication did not exist.
        if database.publication() is None:
            database.create_publication()
        publication = database.publication()
        history = database.history()
        if history.system_id != identity.system_id:
            state.forget_oids()
        state.identity = replace(
            identity,
            generation=self._claimed.generation if self._claimed else identity.generation + 1,
            address=address_to_store(options.url),
            system_id=history.system_id,
            timelines=history.timelines,
            publication_oid=publication.oid if publication else 0,
            publication_xmin=publication.xmin if publication else 0,
            publication_owner_oid=publication.owner_oid if publication else 0,
            database=database.connection.info.dbname,
            server_version=database.version,
            tables=tuple(options.tables),
            excluded_tables=options.excluded_tables,
            excluded_columns=options.excluded,
            follows_migrations=follows_migrations,
            erases=erases,
        )
        writer.commit()
        self._claimed = state.identity
        self.accepted.clear()
        # A frozen predecessor would keep the slot and its locks.
        database.mark_sessions(identity.capture_id)
        database.end_sessions()

    def _create_slot(self, state: State, database: Database) -> None:
        check_slot(self._options.slot, None, state.position)
        started_s = time.monotonic()

        def on_wait(blocker: Blocker | None) -> None:
            self._progress.check_stop()
            self._progress.note_blocker(blocker, time.monotonic() - started_s)

        database.create_slot(on_wait)
        self._progress.failure = None
        self._progress.say(LogOnly(f"created the replication slot {self._options.slot}"))
