"""Any Kafka cluster as a target. Records get new offsets, and transactions prevent duplicates.

A "copy" is a pair of a source topic and a target topic. Resuming one has three steps: fence its
earlier producers, read all stored positions, and store a `Claim`. See transactions.py and
positions.py.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftlog.base.config.successors import NO_TIME_LIMIT, RETENTION_LIMITS, TIME_LIMITS
from raftlog.base.grouping import grouped
from raftlog.base.ids import (
    MIRROR_POSITIONS_PREFIX,
    MIRROR_SOURCE_CONFIG,
    NO_UUID,
    Offset,
    TopicName,
    TopicPartition,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Unreachable
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher.request_size import RequestSize
from raftlog.clients.records.identity import Move, Origin, moves_in
from raftlog.pipelines.job_state.gaps import note_gap
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.jobs.runtime.consent import Incident, event_of
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.work import Fenced, Obstacle, PossibleLoss
from raftlog.pipelines.jobs.runtime.writer import BATCH_BYTES_MAX

from .last_records import has_copy
from .losses import Stop, accepting
from .options import MirrorOptions
from .positions import Claim, StoredPositions, TopicIds, positions_topic
from .source import (
    TAKES_LETTERS,
    Config,
    SourceTopic,
    bounds_in,
    cluster_id_of,
    describe_topics,
    or_raise,
    values_of,
)
from .target import NO_TOPIC_IDS, Chunk, Position, TargetTopic
from .target_configs import TargetConfigs
from .target_topics import (
    add_partitions,
    create_topic,
    ensure_targets,
    refuse_itself,
)
from .transactions import Destination, Inherited, TopicWriter

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

TIME_TYPE: Final = "message.timestamp.type"
# The target must take the times of the source's records, whatever they are. Kafka has these two
# configs only since 3.6, and refuses to create a topic with an unknown one.
ANY_TIME: Final = dict.fromkeys(TIME_LIMITS, NO_TIME_LIMIT)


class NewOffsets:
    """The `Target` that writes records and positions in transactions."""

    keeps_offsets = False

    def __init__(
        self,
        session: Session,
        options: MirrorOptions,
        say: Callable[[str], object],
        *,
        source_id: str,
    ) -> None:
        self._session = session
        self._options = options
        self._say = say
        self._brokers = Brokers(session)
        self._configs = TargetConfigs(self._brokers, options.topic_configs, say)
        self._writing_brokers = Brokers(session)  # For the thread that calls `write`.
        self._size = RequestSize(bytes_per_s_max=options.bytes_per_s_max)
        self._stored = StoredPositions(positions_topic(source_id), on_truncation=self._start_again)
        self._earlier: dict[TopicName, StoredPositions] = {}  # Those of other source clusters.
        self._writers: dict[TopicName, TopicWriter] = {}
        self._destinations: dict[TopicName, Destination] = {}

    def close(self) -> None:
        for writer in list(self._writers.values()):
            writer.close()
        self._writing_brokers.close()
        self._brokers.close()

    def _start_again(self) -> None:
        """Make all writers resume, which shows each whether the target has lost its records."""
        for writer in self._writers.values():
            writer.close()

    def _read_stable(self) -> None:
        """Read the new positions, and notice if some that this mirror has committed are missing."""
        committed = {writer: writer.committed() for writer in self._writers.values()}
        if self._stored.read_stable(self._brokers):
            for writer, own in committed.items():
                if not writer.is_stored(own):
                    writer.close()

    # --- topics ---

    def prepare(
        self, topics: Sequence[SourceTopic]
    ) -> Mapping[TopicName, TargetTopic | ClientError]:
        self._stored.find_topic(self._brokers)
        self._read_stable()
        targets = ensure_targets(self._brokers, topics, self._options, self._create)

        found: dict[TopicName, TargetTopic | ClientError] = {}
        errors: dict[TopicName, ClientError] = {}
        warnings: dict[TopicName, str | None] = {}
        for topic in topics:
            with _noting(errors, topic.name):
                target, present = or_raise(targets[topic.name])
                if stopped := self._release_if_stopped(topic, target):
                    found[topic.name] = stopped
                    continue
                self._check(topic, target, values_of(present))
                warnings[topic.name] = self._update(topic, target, present)
        errors |= self._resume(warnings)

        found |= errors
        for name in warnings.keys() - errors.keys():
            claim = self._writers[name].claim
            assert claim is not None
            identity = claim.ids, self._writers[name].rewind_count
            stop = Stop.parse(self._stored.stop_of(claim))
            follows = self._configs.follows_retention(self._options.target_name(name))
            found[name] = TargetTopic(identity, claim.caught_up_ms, warnings[name], stop, follows)
        return found

    def _release_if_stopped(self, topic: SourceTopic, target: Fields) -> TargetTopic | None:
        """Give up a stopped copy, so that this mirror does not fence a run with --accept-loss."""
        writer = self._writer(topic.name)
        claim = _claim_of(target, self._stored.claim(writer.copy))
        stop = claim and Stop.parse(self._stored.stop_of(claim))
        if claim is None or stop is None or self._options.accepts(stop.doubt(topic.name)):
            return None
        writer.close()
        writer.claim = None
        return TargetTopic((claim.ids, writer.rewind_count), claim.caught_up_ms, stop=stop)

    def _create(self, topic: SourceTopic, name: TopicName) -> ClientError | None:
        # Unlike a mirror topic, this copy does not show where it is from.
        is_matched = name != topic.name and self._options.matches(name)
        if is_matched and cluster_id_of(self._brokers) == topic.cluster_id:
            return Obstacle(f"the copy {name} would be copied again; give it to --exclude")
        configs = self._configs.begin(name, self._wanted_configs(topic))
        # An older Kafka refuses ANY_TIME.
        if error := create_topic(
            self._brokers,
            name,
            topic.partition_count,
            configs,
            like=topic,
            optional_configs=ANY_TIME,
        ):
            return error
        if self._options.into is not None:
            kept = ", ".join(f"{key}={configs.get(key, -1)}" for key in RETENTION_LIMITS)
            self._say(LogOnly(f"created {name}, with {kept} for all its sources"))
        return None

    def _wanted_configs(self, topic: SourceTopic) -> dict[str, str]:
        """Return the source's configs, changed so that the target keeps old timestamps."""
        left_out = (*ANY_TIME, TAKES_LETTERS)
        configs = {key: value for key, value in topic.configs.items() if key not in left_out}
        if self._options.into is not None:  # The size of one source is too small for all.
            configs["retention.bytes"] = "-1"
        return {**configs, TIME_TYPE: "CreateTime"}

    def _writer(self, name: TopicName) -> TopicWriter:
        if name not in self._writers:
            target = self._options.target_name(name)
            self._writers[name] = TopicWriter(
                self._session, self._stored, source=name, target=target
            )
        return self._writers[name]

    def _check(self, topic: SourceTopic, target: Fields, values: Mapping[str, str]) -> None:
        """Raise ClientError if a topic must not be copied. This check fences no mirror."""
        name = target.name
        if not target.topic_id or target.topic_id == NO_UUID:
            raise ClientError(NO_TOPIC_IDS)
        refuse_itself(self._brokers, topic, target)
        if values.get(MIRROR_SOURCE_CONFIG):
            raise Obstacle(
                f"{name} is a mirror topic, which takes no other records until it is promoted"
            )

        writer = self._writer(topic.name)
        writer.check_claim()
        claim = _claim_of(target, writer.claim) or _claim_of(
            target, self._stored.claim(writer.copy)
        )
        writer.inherited = None
        moves = moves_in(values)
        if claim is None or claim.ids.source_topic_id != topic.topic_id.hex:
            writer.inherited = self._earlier_copy(topic, [target.topic_id.hex])
        if claim is None and writer.inherited is None and moves:
            writer.inherited = self._moved_copy(topic, target, moves)
        if writer.inherited is not None:
            return
        if claim is None and self._options.into is not None:
            self._configs.require_keeping(name, topic, values)
        if claim is None and self._options.into is None and self._has_records(target):
            # Another mirror may have begun just now. It claims a topic before it writes.
            self._stored.read_all(self._brokers)
            if (claim := _claim_of(target, self._stored.claim(writer.copy))) is None:
                raise PossibleLoss(
                    f"{name} has records on the target, and a mirror begins only in a new topic. "
                    "Choose another name with --as or --prefix, or add to them with --into"
                )
        if claim is not None and claim.ids.source_topic_id != topic.topic_id.hex:
            problem = (
                f"{topic.name} was deleted and created again on the source, so its last records "
                f"may be missing in {name}"
            )
            self._accept(topic, target, problem, "To add the records of the new topic")

    def _accept(self, topic: SourceTopic, target: Fields, problem: str, purpose: str) -> None:
        """Store a loss that the user accepts, or raise PossibleLoss."""
        incident = Incident(event_of(topic.origin, target.topic_id.hex, problem))
        advice = accepting(self._options, topic.name)
        self._options.require(incident, PossibleLoss(f"{problem}. {purpose}, {advice}"))
        note_gap(self._brokers, Link(topic.name, target.name), problem, warn=self._say)

    def _moved_copy(
        self, topic: SourceTopic, target: Fields, moves: Sequence[Move]
    ) -> Inherited | None:
        """Return the copy from before a move of the target, if its records have moved, too."""
        earlier_ids = {move.origin.topic_id for move in moves}
        found = self._earlier_copy(topic, earlier_ids)
        count = len(target.partitions)
        # After a failover, the positions may be ahead of the records.
        if found is not None and all(
            has_copy(self._brokers, TopicPartition(target.name, number % count), position.last)
            for number, position in found[1].items()
            if position.last is not None
        ):
            self._say(f"{target.name} has moved here; if that was by --force, records may repeat")
            return found
        positions = (self._stored, *self._earlier.values())
        if found is not None:
            problem = f"{self._stored.topic} is ahead of it"
        elif any(each.target_ids(topic.name) & earlier_ids for each in positions):
            problem = f"it had another name, or {topic.name} was deleted and created again"
        elif not self._has_positions_from(moves[-1].origin.cluster_id):
            problem = f"{self._stored.topic} has no position of {topic.name}"
        else:
            self._say(f"{target.name} has moved here; no position names {topic.name}, so it is new")
            return None
        self._accept(
            topic,
            target,
            f"{target.name} has moved here, but {problem}",
            "To copy all that the source has, which repeats records unless this source is new",
        )
        return None

    def _has_positions_from(self, cluster_id: str) -> bool:
        """True if the positions of any site have moved here from that cluster, and are promoted."""
        found = describe_topics(self._brokers, lambda at: at.startswith(MIRROR_POSITIONS_PREFIX))
        return any(
            move.origin.cluster_id == cluster_id and move.ends is not None
            for topic in found.values()
            if isinstance(topic, SourceTopic)
            for move in topic.moves
        )

    def _earlier_copy(self, topic: SourceTopic, target_ids: Collection[str]) -> Inherited | None:
        """Return the copy into one of these topics, also from before a move of the source."""
        # Each cluster that the source has been on has its own topic of positions.
        moved_from = (move.origin.cluster_id for move in reversed(topic.moves))
        clusters = dict.fromkeys([topic.cluster_id, *moved_from])
        names = []
        if topic.moves or topic.may_be_restored:
            names = [each.name for each in self._brokers.retry(self._brokers.metadata).topics]
        if topic.may_be_restored:  # The id of the lost cluster is not known.
            others = (name for name in names if name.startswith(MIRROR_POSITIONS_PREFIX))
            clusters |= dict.fromkeys(name.removeprefix(MIRROR_POSITIONS_PREFIX) for name in others)

        copy = self._writers[topic.name].copy
        found = []
        for cluster_id in clusters:
            stored = self._stored
            if (name := positions_topic(cluster_id)) != stored.topic:
                if name not in names:
                    continue
                stored = self._earlier.setdefault(name, StoredPositions(name))
                stored.find_topic(self._brokers)
                stored.read_all(self._brokers)
            claim = stored.claim(copy)
            if claim is None or claim.ids.target_topic_id not in target_ids:
                continue
            if topic.continues(Origin(cluster_id, topic.name, claim.ids.source_topic_id)):
                numbers = range(topic.partition_count)
                positions = {number: stored.position(copy, number, claim.ids) for number in numbers}
                found.append((claim._replace(stop=stored.stop_of(claim)), positions))
        # After several moves, the last copy has come furthest.
        return max(found, key=lambda each: sum(at.offset for at in each[1].values()), default=None)

    def _has_records(self, target: Fields) -> bool:
        """True if anything was ever written. A mirror that was killed may leave an empty topic."""
        keys = [TopicPartition(target.name, each.partition_index) for each in target.partitions]
        found = bounds_in(self._brokers, keys, retry_s=self._brokers.retry_s)
        return any(or_raise(bounds).end > 0 for bounds in found.values())

    def _update(
        self, topic: SourceTopic, target: Fields, present: Mapping[str, Config]
    ) -> str | None:
        """Copy partition count and configs, except with --into. Return a warning, or None."""
        values = values_of(present)
        count = len(target.partitions)
        warning = None
        if self._options.into is None:
            add_partitions(self._brokers, target, topic.partition_count)
            count = max(count, topic.partition_count)
            if self._options.follows_configs:
                wanted = replace(topic, configs=self._wanted_configs(topic))
                warning = self._configs.follow(target.name, wanted, present)
        if warning is None and values.get(TIME_TYPE) == "LogAppendTime":
            warning = f"{target.name} has {TIME_TYPE}=LogAppendTime, so records get new times"

        ids = TopicIds(topic.topic_id.hex, target.topic_id.hex)
        batch_bytes_max = int(values.get("max.message.bytes", BATCH_BYTES_MAX))
        self._destinations[topic.name] = Destination(ids, count, batch_bytes_max)
        return warning

    def note_caught_up(self, topic: TopicName, time_ms: int) -> None:
        self._resumed(topic).change_claim(caught_up_ms=time_ms)

    def note_stop(self, topic: TopicName, stop: Stop | None) -> None:
        text = stop.encode() if stop else ""
        self._resumed(topic).change_claim(stop=text, restore=self._stored.restore)

    def go_back(self, topic: TopicName, partitions: Collection[int]) -> None:
        self._resumed(topic).change_claim(
            stop="", restore=self._stored.restore, caught_up_ms=None, forgotten=partitions
        )

    def _resumed(self, topic: TopicName) -> TopicWriter:
        if error := self._resume([topic]).get(topic):
            raise error
        return self._writers[topic]

    def delete_before(self, offsets: Mapping[TopicPartition, Offset]) -> None:
        """Do nothing, because the target's offsets of these records are not known."""

    # --- positions ---

    def _resume(self, names: Collection[TopicName]) -> dict[TopicName, ClientError]:
        """Make the writers of these topics ready, and return the errors of those that are not."""
        errors: dict[TopicName, ClientError] = {}
        wanted = self._destinations
        stale = [name for name in names if self._writers[name].destination != wanted[name]]
        # All are fenced first, because the open transaction of one hides the positions of the rest.
        for name in stale:
            with _noting(errors, name):
                self._writers[name].fence(wanted[name])
        if fenced := [name for name in stale if name not in errors]:
            self._stored.find_topic(self._brokers)
            self._stored.read_all(self._brokers)
        for name in fenced:
            with _noting(errors, name):
                self._writers[name].resume(wanted[name])
        return errors

    def positions(
        self, partitions: Collection[TopicPartition]
    ) -> Mapping[TopicPartition, Position | ClientError]:
        names = {key.topic for key in partitions}
        # Check the claims before fencing, so that a replaced mirror does not fence its successor.
        self._read_stable()
        for name in names:
            self._writers[name].check_claim()

        errors = self._resume(names)
        found: dict[TopicPartition, Position | ClientError] = {}
        for key in partitions:
            if key.topic not in errors:
                with _noting(errors, key.topic):
                    found[key] = self._writers[key.topic].position(key.partition)
        return {key: errors.get(key.topic) or found[key] for key in partitions}

    # --- records ---

    def write(self, chunks: Sequence[Chunk]) -> Mapping[TopicPartition, ClientError]:
        by_topic = grouped((chunk.key.topic, chunk) for chunk in chunks)
        errors: dict[TopicName, ClientError] = {}
        for name, own in by_topic.items():
            with _noting(errors, name):
                self._writers[name].write(own, self._writing_brokers, self._size)
        return {chunk.key: errors[chunk.key.topic] for chunk in chunks if chunk.key.topic in errors}


def _claim_of(target: Fields, claim: Claim | None) -> Claim | None:
    """Return the claim, or None if it is for a deleted target topic of the same name."""
    return claim if claim and claim.ids.target_topic_id == target.topic_id.hex else None


@contextmanager
def _noting(errors: dict[TopicName, ClientError], name: TopicName) -> Iterator[None]:
    """Store a topic's first error in `errors`. Fenced and Unreachable are raised."""
    try:
        yield
    except Fenced, Unreachable:
        raise
    except ClientError as error:
        errors.setdefault(name, error)
