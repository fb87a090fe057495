"""One run of a mirror. It looks at both clusters regularly, and starts and stops partitions.

Invariant: each partition of the target is a prefix of its source's committed records, unless the
user has accepted a loss. A topic for which that is in doubt stops, and the others continue. The
target stores the stop, because its evidence can vanish. topics.py has the states of a topic.

There are three threads, so that a slow request delays neither the records nor the reports:

- The copier fetches and writes records: see copier.py.
- The surveyor polls both clusters for changes, in `_survey`. It also reads the position of each
  new or failed partition from the target, and hands that partition to the copier.
- The caller's thread reports, and decides when the run ends. It also does the surveyor's first
  survey, before the other two start.

The fields of `Mirror`, `MirroredTopic` and `MirroredPartition` are grouped by the threads that
write them.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Final

from raftlog.base.codes import Code
from raftlog.base.ids import Offset, TopicName, TopicPartition
from raftlog.base.protocol.acls import Operation
from raftlog.base.text.display import offsets_text
from raftlog.clients.admin.queries.offsets import OffsetAt, list_offsets
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused, Transient
from raftlog.clients.connection.lookups import EARLIEST, LATEST
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher.leaders import DOUBT_S
from raftlog.clients.records.captured.definitions import places_of
from raftlog.clients.records.librdkafka_producer.expiry import expiry_configs
from raftlog.pipelines.job_state import positions as rule
from raftlog.pipelines.job_state.gaps import note_gap
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime.consent import Incident, event_of, summary_of
from raftlog.pipelines.jobs.runtime.failures import explained, failure_of, user_of
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.retries import Retries
from raftlog.pipelines.jobs.runtime.work import Fenced, Obstacle, OnReport, PossibleLoss, WorkReport

from .copier import Copier
from .differences import other_settings, positions_left_out
from .exclusions import check_exclusions
from .followers import Followers
from .groups import ends_of
from .last_records import is_prefix
from .losses import Reason, Stop, diverged
from .old_copies import OldCopies, is_side_topic, refusals_if_emptied
from .options import MirrorOptions, matches
from .reporting import HeldBack, not_copied, summarize
from .source import Bounds, SourceTopic, asking, bounds_in, cluster_id_of, describe_topics
from .standstills import Standstills
from .target import Position, Promoted, Recreated, Target, TargetTopic
from .target_configs import ADVICE
from .targets import open_target
from .topics import LONG_AGO_MS, MirroredPartition, MirroredTopic, State, believed_ms, wall_ms

TICK_S: Final = 0.02
REPORT_S: Final = 0.25
STOP_S_MAX: Final = 2.0
# The lag is measured, and a failed survey is repeated, this often even with a longer interval.
OBSERVE_S_MAX: Final = 5.0
# The target's copy of `caught_up_ms` may be older by this fraction of `delete.retention.ms`.
STORED_AGE_SHARE: Final = 0.1
# Retention moves the target's starts rarely. With 1,000 partitions, reading them at each survey
# cost more than 5% of the mirror's CPU time.
SURVEYS_PER_STARTS: Final = 12
# A source also hides a topic from a user who lacks the right to see it.
UNSEEN: Final = "is deleted, misspelled, or hidden from this user"


class Mirror:
    """Copies the topics that match. Call `run` once.

    `say` is called with each message for the user, such as a new topic or a warning.
    """

    def __init__(
        self,
        source: Session,
        target: Session,
        options: MirrorOptions,
        *,
        say: Callable[[str], object],
    ) -> None:
        self._source_session = source
        self._target_session = target
        self._options = options
        self._say = say
        self._source = Brokers(source)

        # Only the surveyor writes these, and the caller's thread reads them for its reports. The
        # surveyor replaces the first two, and never changes them in place.
        self.topics: Mapping[TopicName, MirroredTopic] = {}
        self._refusals: Mapping[TopicName, ClientError] = {}  # Why a topic is not in `topics`.
        self._promoted: set[TopicName] = set()
        self._unseen: list[str] = []  # Patterns and earlier topics that the source does not show.
        self._missed: list[str | Problem] = []  # What the report says about them.
        self._hidden: set[TopicName] = set()  # Copied earlier, and now hidden from this user.
        self._left_out: list[TopicName] = []
        self._replaced: set[TopicName] = set()  # Their old copies are being set aside.
        self._error: ClientError | None = None  # Why the last survey failed.
        self._is_done = False
        self._held_back = HeldBack(self._source)
        self._standstills = Standstills(self._source, interval_s=options.interval_s)

        # Any thread writes these. The two sets only grow, so a race at worst repeats a note.
        self._said: set[str] = set()
        self._gaps: set[tuple[TopicName, str]] = set()
        self._ended = threading.Event()

        # The surveyor or the copier writes this when it fails, and the caller's thread raises it.
        self._crash: Exception | None = None

        # Only the surveyor uses these.
        self._ever_copied: set[TopicName] = set()
        self._loops: set[TopicName] = set()
        self._observed_s = 0.0
        self._survey_numbers = itertools.count()
        copy = partial(copy_within, is_stopped=self._ended.is_set)
        self._old_copies = OldCopies(target, options, copy, say)  # It has threads of its own.

    def run(self, is_stopped: Callable[[], bool], report: OnReport) -> bool:
        """Copy until the end, or until all topics are promoted. Return False if it was stopped.

        Raises:
            PossibleLoss: All topics have stopped, or, with `until_end`, any of them.
            ClientError: A cluster can't be used at the start, or, with `until_end`, for long.
        """
        with (
            self._source,
            Brokers(self._target_session) as brokers,
            closing(open_target(brokers, self._source, self._options, self._say)) as target,
            closing(Followers(self._source, brokers, self._options, self._say_once)) as followers,
        ):
            # No thread assigns these fields again.
            self._target: Target = target
            self._target_brokers = brokers
            self._followers = followers
            self._target_id = cluster_id_of(brokers)
            self._copier = Copier(
                self._source_session,
                target,
                self._options,
                warn=self._say_once,
                note_gap=self._note_gap,
                before_write=followers.before_write,
                safe_part=followers.safe_part,
                target_configs=partial(expiry_configs, brokers.session),
            )
            check_exclusions(self._source, brokers, self._options, self._say)
            self._recall_hidden()
            self._survey()
            if self._options.decisions.job and self._refusals:
                report(self._report())  # It has the id of each loss, which one error can't have.
            self._check_start()
            with self._running(self._keep_surveying), self._running(self._copier.run):
                return self._watch(is_stopped, report)

    def _recall_hidden(self) -> None:
        """Find the topics of the job's last run that the source no longer lists for this user."""
        if not (name := self._options.decisions.job):
            return
        reports = Pipeline(self._target_brokers).stored_reports
        copied = {link.source for job in reports if job.name == name for link in job.links}
        wanted = list(filter(self._options.matches, copied))
        with asking("source"):
            self._unseen += sorted(lacking_rights(self._source, wanted, [Operation.DESCRIBE]))
        self._ever_copied.update(self._unseen)

    def _check_start(self) -> None:
        """Raise ClientError if there is nothing to copy, which is most likely a mistake."""
        if self._replaced:
            return
        if not self.topics and self._refusals:
            errors = list(self._refusals.values())
            errors[0].args = ("; ".join(map(str, errors)),)  # Its type decides the exit status.
            raise errors[0]
        if not self.topics:
            problem = f"no topic of the source matches {', '.join(self._options.patterns)}"
            if self._loops:
                problem += ", except mirrors of the target: --from and --to may be swapped"
            else:
                problem += ", or the user may not describe it"
            if self._options.until_end:
                raise ClientError(problem)
            self._say(LogOnly(f"{problem}; waiting for one"))

    @contextmanager
    def _running(self, work: Callable[[threading.Event], None]) -> Iterator[None]:
        def run() -> None:
            try:
                work(self._ended)
            except Exception as error:
                self._crash = self._crash or error
                self._ended.set()

        thread = threading.Thread(target=run, name="raftlog-mirror", daemon=True)
        thread.start()
        try:
            yield
        finally:
            self._ended.set()
            # It is safe to abandon a request that hangs, because the target has the position.
            thread.join(STOP_S_MAX)

    # --- the caller's thread ---

    def _watch(self, is_stopped: Callable[[], bool], report: OnReport) -> bool:
        progress = None
        retries = Retries(until_end=self._options.until_end)
        while True:
            has_ended = self._ended.wait(REPORT_S)
            current = self._report()
            report(current)
            if not has_ended or len(current.losses) > 1:
                for text in current.losses:
                    self._say_once(text)
            if self._crash is not None:
                raise self._crash
            if has_ended and current.losses:
                count = len(current.losses)
                raise PossibleLoss(
                    current.losses[0] if count == 1 else f"{count} topics have stopped"
                )
            if has_ended or is_stopped():
                return self._is_done

            if current.error is None or current.copied_count != progress:
                progress = current.copied_count
                retries.note_progress()
            elif retries.pause_after(Transient(current.error)) is None:
                raise ClientError(current.error)

    def _report(self) -> WorkReport:
        error = self._error
        errors = {"": error, **self._refusals} if error else dict(self._refusals)
        warnings: list[str | Problem] = [
            *self._held_back.warnings,
            *self._followers.warnings,
            *self._standstills.problems,
            *self._missed,
        ]
        warnings += (
            not_copied(
                f"{name} is not copied, so sinks on the target can't follow the migrations of "
                "captured tables; add it to the topics of one mirror"
            )
            for name in self._left_out
        )
        if self._unseen and not (self.topics or self._refusals or self._promoted):
            missing = ClientError(f"source: each topic to copy {UNSEEN}")
            errors.setdefault("", explained(missing, Cause.TOPIC_MISSING, side="source"))
        report = summarize(
            self.topics.values(),
            errors,
            warnings,
            self._options,
            copied_count=self._copier.copied_count,
            keeps_offsets=self._target.keeps_offsets,
        )
        if (failure := report.failure) and failure.figures.get("side") == "source":
            figures = {**failure.figures, "user": user_of(self._source_session)}
            report = replace(report, failure=replace(failure, figures=figures))
        if self._replaced:
            report = replace(report, lag_records=None, lag_s=None, retention_left_s=None)
        names = {*self.topics, *self._refusals, *self._replaced, *self._hidden}
        links = tuple(map(self._link, sorted(names)))
        return replace(
            report,
            links=links,
            moment_age_s=self._followers.moment_age_s(),
            exclusions=self._options.excluded,
        )

    def _link(self, name: TopicName) -> Link:
        return Link(name, self._options.target_name(name))

    def _note_gap(self, name: TopicName, problem: str) -> None:
        """Keep a loss reported. Any thread calls this before it copies on. Raises ClientError."""
        if (name, problem) not in self._gaps:
            with Brokers(self._target_session) as brokers:
                note_gap(brokers, self._link(name), problem, warn=self._say_once)
            self._gaps.add((name, problem))

    def _say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._say(text)

    # --- the surveyor ---

    def _keep_surveying(self, ended: threading.Event) -> None:
        due_s = time.monotonic()  # The first survey with positions stores when the mirror began.
        while not ended.wait(TICK_S):
            try:
                self._start_waiting()
                is_last = self._is_at_end()
                is_urgent = (
                    is_last
                    or self._old_copies.has_news
                    or any(map(_must_store, self.topics.values()))
                    or any(map(self._has_passed_loss, self.topics.values()))
                )
                if time.monotonic() >= due_s or (is_urgent and self._error is None):
                    due_s = time.monotonic() + self._options.interval_s
                    self._survey()
                    self._error = None
                    if is_last and self._is_at_end():
                        self._is_done = True
                        ended.set()
                elif time.monotonic() - self._observed_s > OBSERVE_S_MAX:
                    self._observe_all()
            except PossibleLoss, Fenced:
                raise
            except ClientError as error:
                due_s = min(due_s, time.monotonic() + OBSERVE_S_MAX)
                self._error = error
                for partition in self._partitions():
                    partition.bounds = None

    def _is_at_end(self) -> bool:
        """True if no topic has anything left to do."""
        if any(not isinstance(error, PossibleLoss) for error in self._refusals.values()):
            return False
        if self._replaced or any(topic.state is State.STOPPING for topic in self.topics.values()):
            return False
        if self._options.until_end:
            has_records = all(each.has_reached(each.goal_offset) for each in self._partitions())
            return has_records and not self._followers.is_waiting()
        has_topics = bool(self.topics or self._refusals or self._promoted)
        return has_topics and not any(topic.is_active for topic in self.topics.values())

    def _partitions(self) -> list[MirroredPartition]:
        active = (topic for topic in self.topics.values() if topic.is_active)
        return [partition for topic in active for partition in topic.partitions]

    def _survey(self) -> None:
        """Follow the changes of the source. Raises ClientError."""
        self._old_copies.has_news = False
        self._store_stops()
        names: set[TopicName] = set()

        def is_wanted(name: TopicName) -> bool:
            names.add(name)
            return self._options.matches(name) and name not in self._promoted

        self._followers.before_topics()
        with asking("source"):
            found = describe_topics(self._source, is_wanted)
        # Skip the mirrors of topics of the target, which would form a replication loop.
        self._loops = {name for name, topic in found.items() if _came_from(topic, self._target_id)}
        found = {name: topic for name, topic in found.items() if name not in self._loops}
        # Consumers need a schema before its first record arrives.
        self._followers.before_records(found.keys())
        self._follow_topics(found)
        self._missed = list(self._find_missed())
        self._left_out = self._definitions_left_out(names)
        if self._options.copies_groups:
            for text in positions_left_out(names, self._options):
                self._say_once(text)
        self._observe_all()
        with asking("target"):
            self._check_target_ends()
            if next(self._survey_numbers) % SURVEYS_PER_STARTS == 0:
                self._check_target_starts()
            for topic in self.topics.values():
                if topic.is_active:
                    self._store_progress(topic)
        active = {name: topic for name, topic in self.topics.items() if topic.is_active}
        # Groups can't wait for a topic that will never continue.
        ended = {
            name
            for name, error in self._refusals.items()
            if isinstance(error, Promoted | Recreated)
        }
        stopped = {*self.topics, *self._refusals, *self._replaced} - {*active, *ended}
        self._followers.after_records(list(active.values()), stopped)
        # The moment may just have moved, and with `until_end` no further survey may come.
        if self._options.follows_deletions and self._options.copies_groups:
            with asking("target"):
                for topic in active.values():
                    self._store_progress(topic)

    def _store_stops(self) -> None:
        """Store the stops that this mirror has found. A failure holds up no other topic."""
        for name, topic in self.topics.items():
            if topic.state not in (State.STOPPING, State.STORING):
                continue
            is_new = topic.state is State.STOPPING
            topic.state = State.STORING
            assert topic.stop is not None
            try:
                if is_new and topic.stop.reason is Reason.DIVERGED:
                    others = list(self._diverged_partitions(topic.source))
                    topic.stop = topic.stop.with_partitions(name, others)
                if topic.stop.reason is Reason.TOMBSTONES and topic.stored_ms != LONG_AGO_MS:
                    # Mirrors and targets of earlier releases know only this form of a stop.
                    self._target.note_caught_up(name, LONG_AGO_MS)
                    topic.stored_ms = LONG_AGO_MS
                self._target.note_stop(name, topic.stop)
            except Fenced:
                raise
            except ClientError as error:
                topic.warning = f"a new mirror may miss the stop of {name}, because: {error}"

    def _diverged_partitions(self, source: SourceTopic) -> Iterator[int]:
        """Compare all partitions, so that one restore needs one decision. Raises ClientError.

        A partition that can't be compared now gets its own stop when it starts again.
        """
        if self._target.keeps_offsets or source.compacts:
            return  # No partition can be copied again, or all must be.
        positions = self._target.positions(source.partitions)
        with suppress(ClientError):
            for key, bounds in bounds_in(self._source, source.partitions).items():
                position = positions[key]
                if isinstance(position, ClientError) or isinstance(bounds, ClientError):
                    continue
                if not is_prefix(self._source, key, position, bounds):
                    yield key.partition

    def _definitions_left_out(self, names: set[TopicName]) -> list[TopicName]:
        """Return the topics among `names` that describe captured topics, and are not mirrored.

        The mirror does not add them itself, because another mirror may copy them.
        """
        if not self._target.keeps_offsets:  # Definitions name offsets.
            return []
        needed = {side for name in self.topics for side, _ in places_of(name)}
        return sorted(name for name in needed & names if not self._options.matches(name))

    def _follow_topics(self, found: Mapping[TopicName, SourceTopic | ClientError]) -> None:
        sources = [topic for topic in found.values() if isinstance(topic, SourceTopic)]
        followed = {topic.source.origin for topic in self.topics.values()}
        targets: dict[TopicName, TargetTopic | ClientError] = {}
        with asking("target"):
            if self._options.copies_groups and followed.isdisjoint(each.origin for each in sources):
                targets |= refusals_if_emptied(self._target_brokers, sources, self._options)
            if accepted := [each for each in sources if each.name not in targets]:
                targets |= self._target.prepare(accepted)

        topics: dict[TopicName, MirroredTopic] = {}
        refusals: dict[TopicName, ClientError] = {}
        for name, source in found.items():
            target = targets[name] if name in targets else self._source_error(name, source)
            if isinstance(target, Obstacle) and self._options.decisions.job:
                target = ClientError(str(target))  # Each survey tries it again.
            if isinstance(target, Promoted) and name in self.topics:
                self._promoted.add(name)
                self._say(LogOnly(f"{self.topics[name].target_name} is promoted"))
            elif isinstance(target, Recreated):
                if refusal := self._old_copies.replace(name, target, targets.values()):
                    refusals[name] = refusal
            elif isinstance(target, ClientError) and self._stays_stopped(name, target):
                topics[name] = self.topics[name]
            elif isinstance(target, ClientError):
                refusals[name] = target
            else:
                assert isinstance(source, SourceTopic)
                topics[name] = self._followed(source, target)

        for name, topic in self.topics.items():
            if topics.get(name) is not topic:
                topic.state = State.DROPPED
            if name not in found:
                self._say(f"the source no longer has {name}; the target keeps {topic.target_name}")
        self._unseen = self._unseen_among({*found, *self._promoted})
        self._refusals = refusals
        self._replaced = found.keys() - {*topics, *refusals, *self._promoted}
        new = {name: each.target_name for name, each in topics.items() if name not in self.topics}
        self.topics = topics
        self._ever_copied.update(topics)
        if new and self._options.into is None:
            for text in other_settings(self._source, self._target_brokers, new):
                self._say_once(text)

    def _source_error(self, name: TopicName, cause: SourceTopic | ClientError) -> ClientError:
        error = ClientError(f"source: {cause}")
        error.__cause__ = cause if isinstance(cause, ClientError) else None
        return explained(error, side="source", topic=name, user=user_of(self._source_session))

    def _stays_stopped(self, name: TopicName, error: ClientError) -> bool:
        """True if a stopped topic has a passing error. A new start might not see its loss."""
        is_stopped = name in self.topics and not self.topics[name].is_active
        return is_stopped and not isinstance(error, PossibleLoss)

    def _unseen_among(self, names: set[TopicName]) -> list[str]:
        expected = {*self._options.patterns, *self.topics, *self._unseen}
        return sorted(
            pattern
            for pattern in expected - names
            if not any(matches(name, (pattern,)) for name in names)
        )

    def _find_missed(self) -> Iterator[str | Problem]:
        """Explain the unseen topics. A side topic may be absent, but must not be hidden."""
        sides = {name for name in self._unseen if is_side_topic(name, self.topics)}
        vanished = self._ever_copied.intersection(self._unseen)
        with asking("source"):
            hidden = lacking_rights(self._source, sides | vanished, [Operation.DESCRIBE])
        self._hidden = vanished.intersection(hidden)
        for name in self._unseen:
            if name in self._hidden:
                refusal = Refused(Code.TOPIC_AUTHORIZATION_FAILED, hidden[name])
                failure = failure_of(self._source_error(name, refusal))
                yield replace(failure, subject=self._options.target_name(name))
            elif name in sides and name not in hidden:
                continue
            elif name in self._options.patterns:
                yield not_copied(f"{name} is not copied: it {UNSEEN}")
            else:  # The topics of a wildcard come and go, so this needs no action.
                yield f"{name} is not copied: it was deleted"

    def _followed(self, source: SourceTopic, target: TargetTopic) -> MirroredTopic:
        """Return the state of a topic. It is reset after a new topic id or a cleared stop."""
        topic = self.topics.get(source.name)
        accepted = target.stop if target.stop and self._accepts(source, target.stop) else None
        if accepted:
            self._note_gap(source.name, str(accepted))
        if accepted and accepted.reason is Reason.DIVERGED:
            self._go_back(source, accepted)
            target = target._replace(caught_up_ms=None, stop=None)
            accepted = None
            topic = None
        if topic is not None and _is_cleared(topic, target):
            topic = None
        if topic is None or topic.target_identity != target.identity:
            name = self._options.target_name(source.name)
            caught_up_ms = target.caught_up_ms or wall_ms()
            topic = MirroredTopic(source, name, target.identity, caught_up_ms, target.caught_up_ms)
            how = "at the same offsets" if self._target.keeps_offsets else "at new offsets"
            renamed = "" if name == source.name else f" into {name}"
            self._say_once(LogOnly(f"mirroring {source.name}{renamed}, {how}"))
        topic.source = source
        topic.follows_retention = target.follows_retention
        # Keep the warning of `_store_stops` while the target refuses the stop.
        if topic.state is not State.STORING or target.stop is not None:
            topic.warning = target.warning

        # Obey the stored stop, unless this mirror has found one that must replace it.
        topic.accepted = accepted
        if accepted and accepted.reason is Reason.TOMBSTONES:
            topic.accepted_tombstones = accepted
        if accepted:
            self._say_once(f"accepting the stop of {source.name}: {target.stop}")
        if target.stop is not None and not accepted and topic.state is not State.STOPPING:
            topic.stop = target.stop
            topic.state = State.STOPPED

        # Another mirror may have stored a later time.
        stored_times_ms = filter(None, (target.caught_up_ms, topic.stored_ms))
        topic.stored_ms = max(map(believed_ms, stored_times_ms), default=None)
        topic.caught_up_ms = max(believed_ms(topic.caught_up_ms), topic.stored_ms or 0)
        topic.add_partitions()
        return topic

    def _accepts(self, source: SourceTopic, stop: Stop) -> bool:
        is_possible = stop.can_be_accepted(keeps_offsets=self._target.keeps_offsets)
        return is_possible and self._options.accepts(stop.doubt(source.name))

    def _go_back(self, source: SourceTopic, stop: Stop) -> None:
        """Copy a log again, because it is unknown where the target begins to differ from it."""
        keys = [TopicPartition(source.name, each) for each in source.partitions_to_repeat(stop)]
        with asking("target"):
            self._target.go_back(source.name, [key.partition for key in keys])
        names = ", ".join(map(str, keys))
        self._say(f"{stop}; copying {names} again from the start, which repeats records")

    def _observe(
        self, partitions: Iterable[MirroredPartition]
    ) -> dict[TopicPartition, ClientError]:
        """Read the source's offsets, and return the errors of the partitions that fail."""
        by_key = {partition.key: partition for partition in partitions}
        time_ms = wall_ms()
        errors = {}
        with asking("source"):
            found = bounds_in(self._source, by_key)
        for key, bounds in found.items():
            if isinstance(bounds, Bounds):
                by_key[key].observe(bounds, time_ms=time_ms)
            else:
                by_key[key].bounds = None
                errors[key] = bounds
        return errors

    def _observe_all(self) -> None:
        self._observed_s = time.monotonic()
        self._observe(self._partitions())
        self._held_back.observe(self._partitions())
        self._standstills.observe(
            self._partitions(), is_busy=self._copier.is_busy, now_s=self._observed_s
        )

    def _check_target_ends(self) -> None:
        """Notice records that the target has lost. Raises ClientError.

        The next write would notice that too, but an idle source has nothing to write.
        """
        copied = ends_of([topic for topic in self.topics.values() if topic.is_active])
        if not copied or not self._target.keeps_offsets:
            return
        ends = _offsets_at(self._target_brokers, dict(copied.values()), LATEST)
        for key, (target_key, offset) in copied.items():
            if target_key in ends and ends[target_key].offset < offset:
                self.topics[key.topic].partitions[key.partition].is_target_short = True

    def _check_target_starts(self) -> None:
        """Say if a copied limit has deleted records that the source has. Raises ClientError."""
        following = {
            TopicPartition(each.topic.target_name, each.key.partition): each
            for each in self._partitions()
            if each.topic.follows_retention
        }
        trimmed = {}
        for key, start in _offsets_at(self._target_brokers, following, EARLIEST).items():
            partition = following[key]
            if start.offset > partition.target_start and partition.bounds is not None:
                partition.target_start = start.offset
                if not self._target.keeps_offsets or start.offset > partition.bounds.start:
                    trimmed[key] = partition.key
        if trimmed and not self._target.keeps_offsets:
            # The records have other offsets, but the same times.
            kept = _offsets_at(self._target_brokers, trimmed, 0)
            oldest = _offsets_at(self._source, trimmed.values(), 0)
            trimmed = {
                key: source
                for key, source in trimmed.items()
                if key in kept and source in oldest
                if 0 <= oldest[source].timestamp_ms < kept[key].timestamp_ms
            }
        for key in trimmed:
            self._say_once(
                f"{key.topic} has deleted records that its source still has, by the retention "
                f"that it follows. {ADVICE}"
            )

    def _store_progress(self, topic: MirroredTopic) -> None:
        """Advance the target's log start, and store `caught_up_ms`. Raises ClientError."""
        partitions = topic.partitions
        is_new = topic.stored_ms is None
        if is_new and not _has_begun(topic):
            return
        starts = {each: self._wanted_start(each) for each in partitions}
        if starts := {each: start for each, start in starts.items() if start > each.deleted_offset}:
            self._target.delete_before({each.key: start for each, start in starts.items()})
            for partition, start in starts.items():
                partition.deleted_offset = start

        complete_ms = min(each.complete_ms or 0 for each in partitions)
        topic.caught_up_ms = max(topic.caught_up_ms, complete_ms)
        age_ms = topic.caught_up_ms - (topic.stored_ms or 0)
        deletes_ms = topic.source.retention.deletes_ms
        is_old = deletes_ms is not None and age_ms > STORED_AGE_SHARE * deletes_ms
        has_passed = self._has_passed_loss(topic)
        if has_passed and topic.accepted_tombstones:
            # The acceptance is a new beginning. Falling behind from here on is another loss.
            topic.caught_up_ms = topic.caught_up_ms if complete_ms else wall_ms()
        if has_passed or complete_ms:
            topic.accepted_tombstones = None
        is_clearing = self._options.accepts_loss and self._options.until_end and age_ms > 0
        if is_new or is_old or has_passed or is_clearing:
            self._target.note_caught_up(topic.source.name, topic.caught_up_ms)
            topic.stored_ms = topic.caught_up_ms
        if has_passed and topic.is_active:
            self._target.note_stop(topic.source.name, None)
            topic.accepted = None

    def _has_passed_loss(self, topic: MirroredTopic) -> bool:
        """True if an accepted stop can be cleared, because no mirror would find it again.

        A request holds only for this run, so its stop is cleared as early as possible. A run with
        --accept-loss catches up first, because a waiting mirror would take the topic over.
        """
        if topic.accepted is None or not topic.is_active:
            return False
        if topic.stored_ms is None and not _has_begun(topic):
            return False
        if self._options.accepts_loss:
            return all(each.complete_ms for each in topic.partitions)
        return all(
            each.offset is not None and each.offset >= each.skip_offset for each in topic.partitions
        )

    def _wanted_start(self, partition: MirroredPartition) -> Offset:
        start = partition.first_offset
        if self._options.follows_deletions:
            start = max(start, self._followers.source_start(partition))
        return min(start, partition.offset or 0) if partition.unconfirmed is None else 0

    def _start_waiting(self) -> None:
        """Find the positions of the partitions that are not being copied, and start them."""
        now_s = time.monotonic()
        waiting = [
            each for each in self._partitions() if not each.is_copied and each.retry_s <= now_s
        ]
        if not waiting:
            return
        try:
            # Read the target first. Otherwise a second mirror could move it past the source's end
            # that was just read, which would look like a truncated source.
            with asking("target"):
                positions = self._target.positions([partition.key for partition in waiting])
                for partition in waiting:
                    self._check_rewind(partition, positions[partition.key])
            for partition in waiting:
                partition.offset = None
            errors = self._observe(waiting)
        except ClientError as error:
            for partition in waiting:
                partition.fail(error, None)
            raise

        for partition in waiting:
            position = positions[partition.key]
            if isinstance(position, ClientError):
                partition.fail(position, "target")
            elif partition.key in errors:
                partition.fail(errors[partition.key], "source")
            else:
                self._start(partition, position)

    def _check_rewind(self, partition: MirroredPartition, position: Position | ClientError) -> None:
        """Forget when the target was complete, if it has lost records. Raises ClientError."""
        topic = partition.topic
        is_rewound = isinstance(position, Position) and position.offset < (partition.offset or 0)
        if is_rewound and topic.source.compacts:
            self._target.note_caught_up(topic.source.name, LONG_AGO_MS)
            topic.caught_up_ms = topic.stored_ms = LONG_AGO_MS
            partition.complete_ms = partition.next_mark = None

    def _start(self, partition: MirroredPartition, position: Position) -> None:
        """Give a partition to the copier, unless the source's offsets show a loss."""
        bounds = partition.bounds
        assert bounds is not None
        topic = partition.topic
        last = position.last
        # The records that the source had deleted before the mirror began are no loss.
        is_first = topic.stored_ms is None and last is None

        source = rule.Source(partition.key, range(bounds.start, bounds.end))
        verdict = rule.check(rule.Position(position.offset), source)
        if isinstance(verdict, rule.Loss) and verdict.may_be_stale:
            self._note_short_source(partition, position, bounds)
            return
        if isinstance(verdict, rule.Loss) and not is_first and not topic.source.is_purged:
            problem = _deletion_text(partition.key, range(position.offset, bounds.start))
            is_early = partition.is_first_copy and partition.complete_ms is None
            if is_early and bounds.start <= (partition.goal_offset or 0):
                self._begin_later(partition, position, bounds.start, problem)
            elif self._pass_deletion(partition, position, bounds):
                self._note_gap(topic.source.name, problem)
                self._say(f"{problem}; continuing at offset {bounds.start}, after a loss")
            else:
                return

        if topic.stored_ms is None and last is not None and not partition.has_records:
            # An earlier run has ended before it stored its time. It ran after this record's time.
            topic.caught_up_ms = min(topic.caught_up_ms, max(last.timestamp_ms, 1))

        is_comparable = last is not None and last.offset >= bounds.start
        partition.unconfirmed = last if is_comparable else None
        partition.is_last_seen = False
        partition.has_records = last is not None
        partition.note_last_timestamp(-1 if last is None else last.timestamp_ms)
        partition.skip_offset = bounds.start
        partition.first_offset = bounds.start if is_first else partition.first_offset
        partition.is_first_copy |= is_first
        partition.short_s = None
        partition.is_target_short = False
        partition.offset = position.offset
        self._copier.start(partition)

    def _pass_deletion(
        self, partition: MirroredPartition, position: Position, bounds: Bounds
    ) -> bool:
        """Return True if deleted offsets are given up, or else stop the topic. Raises ClientError.

        Retention usually hits many partitions, so the stop is about all of them.
        """
        topic = partition.topic
        given_up = topic.given_up.get(partition.key.partition, range(0))
        if position.offset in given_up and bounds.start <= given_up.stop:
            return True
        if not topic.is_active:
            return False
        keys = topic.source.partitions
        with asking("target"):
            positions = {**self._target.positions(keys), partition.key: position}
        with asking("source"):
            kept = {**bounds_in(self._source, keys), partition.key: bounds}
        deleted = {
            key: range(at.offset, found.start)
            for key in keys
            if isinstance(at := positions[key], Position) and isinstance(found := kept[key], Bounds)
            if at.offset < found.start
        }
        first = min(deleted)
        event = event_of("deleted", topic.source.origin, first, positions[first])
        incident = Incident(event, sum(map(len, deleted.values())))
        problems = [f"{_deletion_text(*each)} before they were copied" for each in deleted.items()]
        stop = Stop(Reason.DELETED, first.partition, summary_of(problems), incident)
        if not self._accepts(topic.source, stop):
            topic.stop_at(stop)
            return False
        topic.given_up = {key.partition: offsets for key, offsets in deleted.items()}
        return True

    def _begin_later(
        self, partition: MirroredPartition, position: Position, start: Offset, problem: str
    ) -> None:
        """Continue a first copy as if it had begun after this deletion. Raises ClientError.

        The records before it follow the source's retention. If they must stay, they leave a gap.
        """
        topic = partition.topic
        problem += " during the first copy"
        if position.last is None or (
            self._target.keeps_offsets
            and topic.follows_retention
            and not lacking_rights(self._target_brokers, [topic.target_name], [Operation.DELETE])
        ):
            self._target.delete_before({partition.key: position.offset})
            partition.first_offset = start
            self._say(f"{problem}; the copy now begins at offset {start}, like its source")
        else:
            self._note_gap(topic.source.name, problem)
            self._say(f"{problem}; the target keeps the earlier records, and lacks these")

    def _note_short_source(
        self, partition: MirroredPartition, position: Position, bounds: Bounds
    ) -> None:
        """Stop a topic whose source has ended before the target for DOUBT_S.

        A leader that is being replaced may not know the real end.
        """
        problem = f"ends at offset {bounds.end}, before the target"
        partition.short_s = partition.short_s or time.monotonic()
        if time.monotonic() - partition.short_s < DOUBT_S:
            partition.fail(ClientError(f"it {problem}"), "source")
        else:
            stop = diverged(partition.key, problem)
            stop.found = partition.divergence(position.last)
            partition.topic.stop_at(stop)


def copy_within(
    cluster: Session, options: MirrorOptions, is_stopped: Callable[[], bool] = lambda: False
) -> None:
    """Run a quiet mirror from a cluster into itself. Raises like `Mirror.run`."""
    Mirror(cluster, cluster, options, say=lambda _text: None).run(is_stopped, lambda _report: None)


def _offsets_at(
    brokers: Brokers, partitions: Iterable[TopicPartition], time_ms: int
) -> dict[TopicPartition, OffsetAt]:
    found = list_offsets(brokers, dict.fromkeys(partitions, time_ms), retry_s=0)
    return {key: at for key, at in found.items() if isinstance(at, OffsetAt)}


def _deletion_text(key: TopicPartition, offsets: range) -> str:
    return f"{key}: the source has deleted the offsets {offsets_text(offsets.start, offsets.stop)}"


def _has_begun(topic: MirroredTopic) -> bool:
    return all(each.has_reached(each.skip_offset) for each in topic.partitions)


def _is_cleared(topic: MirroredTopic, target: TargetTopic) -> bool:
    """True if the topic has stopped, and another mirror or the operator has cleared that."""
    if topic.state is State.STORING:
        # A target of 0.3.0 stores no stop. A mirror that accepts the loss stores a later time.
        return target.stop is None and believed_ms(target.caught_up_ms or 0) > (
            topic.stored_ms or 0
        )
    return topic.state is State.STOPPED and target.stop is None


def _must_store(topic: MirroredTopic) -> bool:
    is_new = topic.is_active and topic.stored_ms is None
    return (is_new and _has_begun(topic)) or topic.state is State.STOPPING


def _came_from(topic: SourceTopic | ClientError, cluster_id: str) -> bool:
    origin = topic.mirrored_from if isinstance(topic, SourceTopic) else None
    return origin is not None and origin.cluster_id == cluster_id
