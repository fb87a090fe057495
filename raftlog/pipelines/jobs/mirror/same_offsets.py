"""A raftlog cluster as a target. Its mirror topics keep the offsets of the source.

The end of a partition is its position, and its leader refuses batches that begin anywhere else. So
nothing needs to be fenced: of two mirrors that send the same records, one is refused.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.errors import RaftlogError
from raftlog.base.ids import (
    MIRROR_BATCHES_MAX,
    MIRROR_CAUGHT_UP_CONFIG,
    MIRROR_CONFIGS,
    MIRROR_ORIGIN_CONFIG,
    MIRROR_SOURCE_CONFIG,
    MIRROR_STOP_CONFIG,
    MIRROR_TRANSACTIONAL_ID,
    Offset,
    TopicId,
    TopicName,
    TopicPartition,
)
from raftlog.clients.admin.queries.configs import SET, Change
from raftlog.clients.admin.queries.offsets import delete_records
from raftlog.clients.connection.brokers import NO_LEADER, Brokers
from raftlog.clients.connection.errors import ClientError, NotAuthorized, Refused
from raftlog.clients.connection.lookups import ALL_IN_SYNC, addresses_in
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import error_of
from raftlog.clients.records.batch_fetcher.broker_threads import (
    ANSWER_S_MAX,
    Address,
    BrokerThreads,
    Request,
)
from raftlog.clients.records.batch_fetcher.request_size import RequestSize
from raftlog.clients.records.identity import Move, encode_moves, moves_in
from raftlog.pipelines.jobs.runtime.work import PossibleLoss

from .batches import Piece, pieces_of
from .last_records import is_prefix, last_records
from .losses import Stop, new_copy
from .options import MirrorOptions
from .source import (
    Bounds,
    Config,
    SourceTopic,
    bounds_in,
    or_raise,
    topic_configs,
    values_of,
)
from .target import Chunk, LastRecord, Overtaken, Position, Promoted, Recreated, TargetTopic
from .target_configs import TargetConfigs
from .target_topics import (
    add_partitions,
    create_topic,
    ensure_targets,
    refuse_itself,
    set_configs,
)

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields

# With more partitions, one request would hold the leader's event loop for too long.
REQUEST_PARTITIONS_MAX: Final = 100
REPLICATION_TIMEOUT_MS: Final = 20_000


class _Route(NamedTuple):
    """Where the batches of a partition go. The id keeps them out of a recreated topic."""

    address: Address
    topic_id: TopicId
    partition: int


class SameOffsets:
    """The `Target` that appends whole batches to mirror topics."""

    keeps_offsets = True

    def __init__(
        self,
        session: Session,
        options: MirrorOptions,
        say: Callable[[str], object],
        *,
        source: Brokers,
    ) -> None:
        self._options = options
        self._source = source
        self._brokers = Brokers(session)
        self._configs = TargetConfigs(self._brokers, options.topic_configs, say)
        self._writers = BrokerThreads(session)
        self._answer_s_max = max(session.timeout_s, ANSWER_S_MAX)
        # On a slow link, a batch takes as long to read as it took to write.
        self._readers = Brokers(replace(session, timeout_s=self._answer_s_max))
        self._size = RequestSize(bytes_per_s_max=options.bytes_per_s_max)
        self._topic_ids: dict[TopicName, TopicId] = {}  # `prepare` has accepted these targets.
        self._routes: dict[TopicPartition, _Route] = {}

    def close(self) -> None:
        self._writers.close()
        self._readers.close()
        self._brokers.close()

    # --- topics ---

    def prepare(
        self, topics: Sequence[SourceTopic]
    ) -> Mapping[TopicName, TargetTopic | ClientError]:
        targets = ensure_targets(self._brokers, topics, self._options, self._create)
        found: dict[TopicName, TargetTopic | ClientError] = {}
        for topic in topics:
            try:
                found[topic.name] = self._update(topic, *or_raise(targets[topic.name]))
            except ClientError as error:
                found[topic.name] = error
        return found

    def _create(self, topic: SourceTopic, name: TopicName) -> ClientError | None:
        configs = {
            **self._configs.begin(name, topic.configs),
            MIRROR_SOURCE_CONFIG: str(topic.origin),
        }
        return create_topic(self._brokers, name, topic.partition_count, configs)

    def _update(
        self, topic: SourceTopic, target: Fields, present: Mapping[str, Config]
    ) -> TargetTopic:
        """Give a mirror topic the partitions and configs of its source. Raises ClientError."""
        refuse_itself(self._brokers, topic, target)
        name = target.name
        values = values_of(present)
        stored_ms = int(values.get(MIRROR_CAUGHT_UP_CONFIG, -1))
        is_moved = check_origin(topic, name, values)
        self._topic_ids[topic.name] = target.topic_id
        # The target was never promoted after it copied these topics, so it has only their records.
        upstream = {move.origin for move in moves_in(values) if move.ends is None}
        if is_moved and topic.origin not in upstream:  # Otherwise the check at a start is enough.
            self._require_prefix(topic, target)
        moves = encode_moves(
            (*self._detours(topic, target, values), *topic.moves, Move(topic.origin))
        )
        if moves != encode_moves(moves_in(values)):
            # A target of an earlier release refuses this, and is then compared at each survey.
            set_configs(self._brokers, name, {MIRROR_ORIGIN_CONFIG: moves})

        add_partitions(self._brokers, target, topic.partition_count)
        warning = None
        if self._options.follows_configs:
            warning = self._configs.follow(name, topic, present)
        follows = self._configs.follows_retention(name)
        stop = Stop.parse(values.get(MIRROR_STOP_CONFIG))
        return TargetTopic(
            target.topic_id, stored_ms if stored_ms >= 0 else None, warning, stop, follows
        )

    def _detours(
        self, topic: SourceTopic, target: Fields, values: Mapping[str, str]
    ) -> Iterator[Move]:
        """Yield the other mirrors of the source through which the target has got its records.

        An old centre is one of them, and its sinks have their positions under its id.
        """
        for move in moves_in(values):
            if not topic.continues(move.origin):
                yield Move(
                    move.origin, move.ends or end_offsets(self._brokers, [target.name])[target.name]
                )

    def _require_prefix(self, topic: SourceTopic, target: Fields) -> None:
        """Raise PossibleLoss unless a moved or restored source has the target's last records.

        This stores no stop, because the first source may still be able to continue the topic.
        """
        keys = [TopicPartition(topic.name, each.partition_index) for each in target.partitions]
        positions = self.positions(keys)  # First, because another mirror may still advance them.
        bounds = bounds_in(self._source, topic.partitions)
        for key, position in positions.items():
            source = or_raise(bounds.get(key, Bounds(0, 0, 0)))
            if not is_prefix(self._source, key, or_raise(position), source):
                raise PossibleLoss(
                    f"{key}: the source was restored or moved, and lacks the last records of "
                    f"{target.name}. If another mirror has taken over, stop this mirror. "
                    f"{new_copy(target.name)}"
                )

    def note_caught_up(self, topic: TopicName, time_ms: int) -> None:
        self._set(topic, MIRROR_CAUGHT_UP_CONFIG, str(time_ms))

    def note_stop(self, topic: TopicName, stop: Stop | None) -> None:
        self._set(topic, MIRROR_STOP_CONFIG, stop.encode() if stop else None)

    def go_back(self, topic: TopicName, partitions: Collection[int]) -> None:
        raise AssertionError("a mirror topic can't use an offset twice")

    def _set(self, topic: TopicName, key: str, value: str | None) -> None:
        name = self._options.target_name(topic)
        if error := set_configs(self._brokers, name, {key: value}):
            raise ClientError(f"can't set {key} of {name}: {error}") from error

    def delete_before(self, offsets: Mapping[TopicPartition, Offset]) -> None:
        wanted = {self._on_target(key): offset for key, offset in offsets.items()}
        for key, outcome in delete_records(self._brokers, wanted).items():
            # A compacted topic has no start to move.
            is_compacted = isinstance(outcome, Refused) and outcome.code == Code.POLICY_VIOLATION
            # Without --deletions, only empty batches are deleted, so the Delete right is optional.
            is_optional = isinstance(outcome, NotAuthorized) and not self._options.follows_deletions
            if isinstance(outcome, ClientError) and not is_compacted and not is_optional:
                raise ClientError(
                    f"can't move the start of {key} on the target: {outcome}"
                ) from outcome

    def _on_target(self, key: TopicPartition) -> TopicPartition:
        return TopicPartition(self._options.target_name(key.topic), key.partition)

    # --- positions ---

    def positions(
        self, partitions: Collection[TopicPartition]
    ) -> Mapping[TopicPartition, Position | ClientError]:
        self._find_routes(partitions)
        targets = {key: self._on_target(key) for key in partitions}
        bounds = bounds_in(self._brokers, targets.values())
        offsets = {
            key: range(each.start, each.end)
            for key, each in bounds.items()
            if isinstance(each, Bounds)
        }
        records = last_records(self._readers, offsets)

        found: dict[TopicPartition, Position | ClientError] = {}
        for key, target in targets.items():
            last = records.get(target, bounds[target])
            if isinstance(last, ClientError):
                found[key] = last
            elif key not in self._routes:
                found[key] = NO_LEADER
            else:
                assert not isinstance(last, Bounds)
                found[key] = Position(offsets[target].stop, last and LastRecord.of(last))
        return found

    def _find_routes(self, partitions: Collection[TopicPartition]) -> None:
        names = {self._options.target_name(key.topic) for key in partitions}
        metadata = self._brokers.retry(lambda: self._brokers.metadata(sorted(names)))
        addresses = addresses_in(metadata)
        leaders = {
            (topic.topic_id, partition.partition_index): addresses.get(partition.leader_id)
            for topic in metadata.topics
            for partition in topic.partitions
        }
        for key in partitions:
            topic_id = self._topic_ids[key.topic]
            if (address := leaders.get((topic_id, key.partition))) is None:
                self._routes.pop(key, None)
            else:
                self._routes[key] = _Route(address, topic_id, key.partition)

    # --- records ---

    def write(self, chunks: Sequence[Chunk]) -> Mapping[TopicPartition, ClientError]:
        """Send to all leaders at once. Each has one open request, so pieces keep their order."""
        errors: dict[TopicPartition, ClientError] = {}
        queues: dict[Address, dict[TopicPartition, deque[Piece]]] = {}
        for chunk in chunks:
            try:
                pieces = pieces_of(chunk, size_bytes_max=self._size.bytes_max)
            except RaftlogError as error:
                errors[chunk.key] = ClientError(str(error))
                continue
            queues.setdefault(self._routes[chunk.key].address, {})[chunk.key] = deque(pieces)

        open_count = sum(self._send(address, queue) for address, queue in queues.items())
        while open_count:
            received = self._writers.receive(self._answer_s_max)
            if received is None:
                continue  # Each request ends with its own timeout.
            request, answer = received
            queue = queues[request.address]
            failed = self._failures(request, answer)
            if isinstance(answer, ClientError):
                failed = dict.fromkeys([*failed, *queue], answer)
            errors |= failed
            for key in failed:
                queue.pop(key, None)
            open_count += self._send(request.address, queue) - 1
        return errors

    def _send(self, address: Address, queue: dict[TopicPartition, deque[Piece]]) -> bool:
        """Send the next piece of as many partitions as fit. Return False if none is left."""
        topics: dict[TopicId, list[dict[str, Any]]] = {}
        keys: dict[tuple[TopicId, int], TopicPartition] = {}
        size_bytes = batch_count = 0
        for key, pieces in list(queue.items()):
            size_bytes += len(pieces[0].content)
            batch_count += pieces[0].batch_count
            is_full = size_bytes > self._size.bytes_max or batch_count > MIRROR_BATCHES_MAX
            if keys and (is_full or len(keys) == REQUEST_PARTITIONS_MAX):
                break
            _, topic_id, number = self._routes[key]
            item = {"index": number, "records": pieces.popleft().content}
            topics.setdefault(topic_id, []).append(item)
            keys[topic_id, number] = key
            if not pieces:
                del queue[key]
        if not keys:
            return False
        fields = {
            "transactional_id": MIRROR_TRANSACTIONAL_ID,
            "acks": ALL_IN_SYNC,
            "timeout": REPLICATION_TIMEOUT_MS,
            "topic_data": [
                {"topic_id": topic_id, "partition_data": items}
                for topic_id, items in topics.items()
            ],
        }
        subject = _Sent(keys, size_bytes, time.monotonic())
        self._writers.send(Request(address, ApiKey.PRODUCE, fields, subject))
        return True

    def _failures(self, request: Request, answer: Any) -> dict[TopicPartition, ClientError]:
        sent: _Sent = request.subject
        self._size.took(time.monotonic() - sent.time_s, size_bytes=sent.size_bytes)
        if isinstance(answer, ClientError):
            return dict.fromkeys(sent.keys.values(), answer)
        if isinstance(answer, Exception):
            raise answer
        failed: dict[TopicPartition, ClientError] = {}
        for topic in answer.responses:
            for item in topic.partition_responses:
                key = sent.keys[topic.topic_id, item.index]
                if item.error_code == Code.OFFSET_OUT_OF_RANGE:
                    failed[key] = Overtaken(item.error_message)
                elif error := error_of(item.error_code, item.error_message):
                    failed[key] = error
        return failed


class _Sent(NamedTuple):
    keys: Mapping[tuple[TopicId, int], TopicPartition]  # By the target's topic id and partition.
    size_bytes: int
    time_s: float


def end_offsets(target: Brokers, topics: Collection[TopicName]) -> dict[TopicName, list[Offset]]:
    bounds = bounds_in(target, target.leaders(topics), retry_s=target.retry_s)
    ends: dict[TopicName, list[Offset]] = {name: [] for name in topics}
    for key, each in sorted(bounds.items()):
        if isinstance(each, ClientError):
            raise ClientError(f"can't read the end of {key} on the target: {each}") from each
        ends[key.topic].append(each.end)
    return ends


def closed_moves(target: Brokers, topics: Collection[TopicName]) -> dict[TopicName, list[Change]]:
    """Return the changes that store where the mirrored records end. Raises ClientError."""
    ends = end_offsets(target, topics)
    changes: dict[TopicName, list[Change]] = {name: [] for name in topics}
    for name, configs in topic_configs(target, topics, MIRROR_CONFIGS).items():
        values = values_of(or_raise(configs))
        # A target of an earlier release does not know this config.
        if MIRROR_ORIGIN_CONFIG in values and (moves := moves_in(values)):
            closed = (*moves[:-1], Move(moves[-1].origin, ends[name]))
            # After a stop, the source may have other records, so no job may continue from it.
            text = encode_moves(() if values.get(MIRROR_STOP_CONFIG) else closed)
            changes[name].append(Change(MIRROR_ORIGIN_CONFIG, SET, text))
    return changes


def check_origin(topic: SourceTopic, name: TopicName, configs: Mapping[str, str]) -> bool:
    """Raise PossibleLoss unless the target's topic, with these configs, mirrors the source's log.

    Return True if it has mirrored that log from elsewhere so far, as before a move or a restore.
    """
    if not configs.get(MIRROR_SOURCE_CONFIG):
        if int(configs.get(MIRROR_CAUGHT_UP_CONFIG, -1)) >= 0:
            raise Promoted(
                f"{name} was promoted, so it takes no records from a mirror, and may have records "
                "that the source lacks. Remove it from this mirror or job"
            )
        problem = f"{name} exists on the target, and a mirror begins only in a new topic"
        raise PossibleLoss(f"{problem}. {new_copy(name)}")
    stored = [move.origin for move in moves_in(configs)]
    origin = stored[-1]
    if any(map(topic.continues, stored)):
        return origin != topic.origin
    if (origin.cluster_id, origin.topic) == (topic.cluster_id, topic.name):
        problem = f"{topic.name} was deleted and created again on the source"
        raise Recreated(f"{problem}. {new_copy(name)}", origin)
    # These are the records of another site, so deleting them is no advice.
    problem = f"{name} is a mirror of {origin.topic} in the cluster {origin.cluster_id}"
    raise PossibleLoss(f"{problem}. Choose another name with --as or --prefix")
