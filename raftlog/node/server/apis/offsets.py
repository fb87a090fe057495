"""Commits, fetches and deletes the offsets of groups.

A commit is answered only after its records are committed in `__consumer_offsets`. A transactional
commit has one step before that: the transaction coordinator confirms that the group's partition of
that topic belongs to the transaction (KIP-890). Its offsets are pending until the transaction ends.
"""

from __future__ import annotations

import struct
from collections.abc import (
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from functools import lru_cache
from itertools import repeat
from typing import Any, Final

from raftlog.base.errors import ApiError, ErrorCode, error_for
from raftlog.base.grouping import grouped
from raftlog.base.ids import TopicId
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import NO_SEQUENCE
from raftlog.base.protocol.headers import has_flexible_header
from raftlog.base.protocol.messages import Encoded, Fields
from raftlog.base.protocol.work_report import Raised
from raftlog.base.slices import others_run, paced
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.groups import GroupCoordinators
from raftlog.node.broker.coordinators.log import ClientTransaction, client_error
from raftlog.node.broker.coordinators.partition import Decide
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.transactions.verification import TransactionVerifier
from raftlog.node.core.coordinators.groups.consumer.records import NO_EPOCH
from raftlog.node.core.coordinators.groups.offsets import (
    DEFAULT_RETENTION_MS,
    CommitRequest,
    TopicOffset,
)
from raftlog.node.core.coordinators.groups.records import OffsetValue, new_tuple
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.steps import ITEMS_PER_STEP, Steps, in_parts
from raftlog.node.core.coordinators.transactions.transaction import Producer
from raftlog.node.core.metadata.features import TRANSACTION_VERSION
from raftlog.node.core.metadata.image import MetadataImage, Topic
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.apis.groups import check_group_id
from raftlog.node.server.audit import ResetLog, log_deleted_offsets
from raftlog.node.server.authorization import guards
from raftlog.node.server.authorization.items import Items
from raftlog.node.server.authorization.needs import READ_GROUP, WRITE_TRANSACTION, Need
from raftlog.node.server.dispatch.api import Api, answers

NO_OFFSET: Final = -1
LOADING_FROM: Final = 2  # TxnOffsetCommit: older clients do not know COORDINATOR_LOAD_IN_PROGRESS.
# TxnOffsetCommit: the version since which clients know TRANSACTION_ABORTABLE.
ABORTABLE_FROM: Final = 4
# TxnOffsetCommit: the version since which topics are named by id, and clients know the errors of
# OffsetCommit.
TXN_BY_ID_FROM: Final = 6
BY_ID_FROM: Final = 10  # OffsetCommit and OffsetFetch: topics are named by id.
# Since this version of TxnOffsetCommit, clients do not add the group to their transaction
# themselves.
ADDS_FROM: Final = 5
CACHED_RESULTS_MAX: Final = 2048
_RESULT: Final = struct.Struct(">ih")  # A partition and its error code.

# Returns the entry of OffsetFetch for a topic and a partition.
type Fetched = Callable[[str, int], dict[str, Any]]


class OffsetHandlers:
    """Passes the requests on to the group coordinators on this broker."""

    def __init__(
        self,
        coordinators: GroupCoordinators,
        *,
        metadata: MetadataFollower,
        replicas: ReplicaManager,
        verifier: TransactionVerifier,
        on_raised: Callable[[str, str, Raised], None] = lambda group, topic, raised: None,
    ) -> None:
        self._on_raised = on_raised
        self._coordinators = coordinators
        self._metadata = metadata
        self._replicas = replicas
        self._verifier = verifier
        self._resets = ResetLog()

    # -- committing

    @answers(
        Api(
            ApiKey.OFFSET_COMMIT,
            (2, 10),
            needs=(READ_GROUP, Items(Operation.READ, ResourceType.TOPIC, "topics")),
            differs="A member's commit that changes nothing is written only every five minutes.",
        )
    )
    async def offset_commit(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer OffsetCommit, when the offsets are committed. Topics by id from v10 (KIP-848)."""
        version = context.api_version
        group_id = request.group_id

        named = _NamedOffsets(request.topics, self._metadata.image, by_id=version >= BY_ID_FROM)
        await _finished(named.read(), may_pause=context.holds_connection)

        def commit(shard: GroupShard, context: TurnContext) -> Outcome[list[ErrorCode]]:
            asked = CommitRequest(
                member_id=request.member_id,
                group_instance_id=request.group_instance_id,
                generation=request.generation_id_or_member_epoch,
                offsets=named.offsets,
                retention_ms=request.retention_time if version < 5 else DEFAULT_RETENTION_MS,
                version=version,
                topic_ids=named.topic_ids,
            )
            return shard.commit(group_id, asked, context)

        if version >= BY_ID_FROM:
            self._note_exceptions(request)
        try:
            codes = await self._decide(context, group_id, named, commit)
        except ApiError as error:
            return {"topics": await _finished(named.answers(context, repeat(error.code)))}
        if request.generation_id_or_member_epoch < 0 and ErrorCode.none in codes:
            stored = zip(named.offsets, codes, strict=True)
            self._resets.note(context, group_id, (each[:3] for each, code in stored if not code))
        return {"topics": await _finished(named.answers(context, codes))}

    async def _decide(
        self,
        context: RequestContext,
        group_id: str,
        named: _NamedOffsets,
        commit: Decide[GroupShard, list[ErrorCode]],
        transaction: ClientTransaction | None = None,
    ) -> list[ErrorCode]:
        """Commit the offsets on partitions that exist, and return a code for each of them."""
        if not named.offsets:
            return []
        return await self._coordinators.decide(
            group_id,
            commit,
            is_pipelined=True,
            may_pause=context.holds_connection,
            transaction=transaction,
        )

    def _note_exceptions(self, request: Fields) -> None:
        """Pass on raftlog's tagged field `exception`, which only ordered workers send."""
        names = self._metadata.image.topic_names
        for topic in request.topics:
            for item in topic.partitions:
                if item.exception and (name := names.get(topic.topic_id)):
                    raised = Raised(item.partition_index, item.committed_offset, item.exception)
                    self._on_raised(request.group_id, name, raised)

    @answers(
        Api(
            ApiKey.TXN_OFFSET_COMMIT,
            (0, 6),
            needs=(
                WRITE_TRANSACTION,
                READ_GROUP,
                Items(Operation.READ, ResourceType.TOPIC, "topics"),
            ),
        )
    )
    async def txn_offset_commit(
        self, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Answer TxnOffsetCommit, when the offsets are committed as pending ones.

        They become valid with the transaction. Source: KIP-98, KIP-447 (members and generations
        from v3), KIP-890, KIP-1319 (topics by id from v6).
        """
        version = context.api_version
        group_id = request.group_id

        named = _NamedOffsets(request.topics, self._metadata.image, by_id=version >= TXN_BY_ID_FROM)
        await _finished(named.read(), may_pause=context.holds_connection)

        def commit(shard: GroupShard, context: TurnContext) -> Outcome[list[ErrorCode]]:
            asked = CommitRequest(
                member_id=request.member_id,
                group_instance_id=request.group_instance_id,
                generation=request.generation_id_or_member_epoch,
                offsets=named.offsets,
                knows_member_errors=version >= TXN_BY_ID_FROM,
                topic_ids=named.topic_ids,
            )
            return shard.commit_in_transaction(group_id, asked, context)

        codes: Iterable[ErrorCode] = ()
        try:
            if named.offsets:
                transaction = await self._verify(version, request)
                codes = await self._decide(context, group_id, named, commit, transaction)
        except ApiError as error:
            codes = repeat(error.code)
            if error.code is ErrorCode.coordinator_load_in_progress and version < LOADING_FROM:
                codes = repeat(ErrorCode.coordinator_not_available)
        return {"topics": await _finished(named.answers(context, codes))}

    async def _verify(self, version: int, request: Fields) -> ClientTransaction:
        """Ask the transaction coordinator whether the group's partition is in the transaction.

        The coordinator is not asked if the transaction is open in that partition already.
        """
        producer = Producer(request.producer_id, request.producer_epoch)
        await self._coordinators.ready(request.group_id)
        partition = self._coordinators.partition(request.group_id)
        try:
            verification = self._replicas.begin_verification(
                partition,
                producer_id=producer.id,
                producer_epoch=producer.epoch,
                first_sequence=NO_SEQUENCE,
                transaction_version=TRANSACTION_VERSION if version >= ADDS_FROM else 0,
            )
            if verification is not None:
                errors = await self._verifier.verify(
                    request.transactional_id,
                    producer,
                    [partition],
                    adds=version >= ADDS_FROM,
                    knows_abortable=version >= ABORTABLE_FROM,
                )
                if errors[partition]:
                    raise error_for(errors[partition])
        except ApiError as error:
            raise client_error(error) from None
        return ClientTransaction(producer.id, producer.epoch, verification)

    # -- reading and deleting

    @answers(Api(ApiKey.OFFSET_FETCH, (1, 10), needs=guards.offset_fetch))
    async def offset_fetch(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer OffsetFetch: one group below v8, several from v8; all topics where none is named.

        Source: KIP-98 (require_stable), KIP-709 (several groups), KIP-848 (member ids and epochs
        from v9, topic ids from v10).
        """
        version = context.api_version
        asked = request.groups if version >= 8 else [request]
        await self._coordinators.ready(*[group.group_id for group in asked])
        require_stable = bool(request.require_stable)
        if version >= 8:
            groups = [
                await self._fetch_group(version, group, require_stable)
                async for group in paced(request.groups)
            ]
            return {"groups": groups}
        answer = await self._fetch_group(version, request, require_stable)
        # Repeat the group's error in each partition. aiokafka reads only those errors, and would
        # otherwise start as if there were no committed offset.
        if answer["error_code"] != ErrorCode.none:
            failed = _no_offset(answer["error_code"])
            answer["topics"] = [
                {
                    "name": topic.name,
                    "partitions": [
                        {"partition_index": number, **failed} for number in topic.partition_indexes
                    ],
                }
                for topic in request.topics or ()
            ]
        del answer["group_id"]
        return answer

    async def _fetch_group(
        self, version: int, group: Fields, require_stable: bool
    ) -> dict[str, Any]:
        group_id = group.group_id
        topics = group.topics
        member_id = group.member_id if version >= 9 else None
        epoch = group.member_epoch if version >= 9 else NO_EPOCH
        try:
            if require_stable:
                # An empty decision waits for the commits that are still being written.
                await self._coordinators.decide(group_id, lambda shard, context: Outcome(None))
            shard = await self._coordinators.whole_shard(group_id)
            # Each member of a large group asks for only a few of its offsets.
            places = None if topics is None else self._places(version, topics)
            reading = shard.fetch(
                group_id, self._metadata.image, member_id=member_id, epoch=epoch, places=places
            )
        except ApiError as error:
            return {"group_id": group_id, "topics": (), "error_code": error.code}
        # The offsets and the pending ones are both from this moment, whatever a pause changes.
        pending = set(shard.offsets.pending.of_group(group_id)) if require_stable else set()
        stored = await _finished(reading)

        def fetched(topic: str, partition: int) -> dict[str, Any]:
            if (topic, partition) in pending:
                return {
                    "partition_index": partition,
                    **_no_offset(ErrorCode.unstable_offset_commit),
                }
            return {"partition_index": partition, **_fetched(stored.get((topic, partition)))}

        image = self._metadata.image
        by_id = version >= BY_ID_FROM
        if topics is None:
            answers = await _finished(_all_offsets(stored, fetched, image, by_id=by_id))
        else:
            answers = await _finished(_asked_offsets(topics, fetched, image, by_id=by_id))
        return {"group_id": group_id, "topics": answers, "error_code": ErrorCode.none}

    def _places(self, version: int, topics: Sequence[Fields]) -> Iterator[tuple[str, int]]:
        """Yield the topics and partitions that an OffsetFetch asks for."""
        for topic in topics:
            name = _topic(topic, self._metadata.image, by_id=version >= BY_ID_FROM)
            if name is not None:
                yield from ((name, number) for number in topic.partition_indexes)

    @answers(
        Api(
            ApiKey.OFFSET_DELETE,
            (0, 0),
            needs=(
                Need(Operation.DELETE, ResourceType.GROUP, "group_id"),
                Items(Operation.READ, ResourceType.TOPIC, "topics"),
            ),
        )
    )
    async def offset_delete(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer OffsetDelete. Source: KIP-496."""
        named = _NamedPartitions(request.topics, self._metadata.image, by_id=False)
        try:
            check_group_id(request.group_id)
            places = await _finished(named.places(), may_pause=context.holds_connection)
            codes = await self._coordinators.decide(
                request.group_id,
                lambda shard, context: shard.delete_offsets(request.group_id, places),
            )
        except ApiError as error:
            return {"error_code": error.code, "topics": ()}
        outcomes = zip(places, codes, strict=True)
        deleted = (f"{topic}-{number}" for (topic, number), code in outcomes if not code)
        log_deleted_offsets(context, request.group_id, deleted)
        return {
            "error_code": ErrorCode.none,
            "topics": await _finished(named.answers(context, codes)),
        }


class _NamedPartitions:
    """The partitions that a request names, and the metadata from when it arrived."""

    def __init__(self, topics: Sequence[Fields], image: MetadataImage, *, by_id: bool) -> None:
        self._topics = topics
        self._image = image
        self._by_id = by_id

    def _existing(self, topic: Fields) -> Topic | None:
        name = _topic(topic, self._image, by_id=self._by_id)
        return None if name is None else self._image.topics.get(name)

    def places(self) -> Steps[list[tuple[str, int]]]:
        """Return the partitions that exist."""
        places = []
        for topic in self._topics:
            if (found := self._existing(topic)) is not None:
                numbers = (item.partition_index for item in topic.partitions)
                places += [(found.name, number) for number in numbers if number in found.partitions]
            yield 1 + len(topic.partitions)
        return places

    def answers(
        self, context: RequestContext, codes: Iterable[ErrorCode]
    ) -> Steps[list[dict[str, Any]]]:
        """Return the topics of the response. `codes` has one for each partition that exists."""
        left = iter(codes)
        is_flexible = has_flexible_header(context.api_key, context.api_version)
        unknown = _unknown_code(by_id=self._by_id)
        answers = []
        for topic in self._topics:
            found = self._existing(topic)
            numbers = () if found is None else found.partitions
            partitions: list[Encoded] = []
            for part in in_parts(topic.partitions):
                indexes = [item.partition_index for item in part]
                partitions += [
                    _result(index, next(left) if index in numbers else unknown, is_flexible)
                    for index in indexes
                ]
                yield len(part)
            answers.append({**_identity(topic, by_id=self._by_id), "partitions": partitions})
            yield 1
        return answers


class _NamedOffsets(_NamedPartitions):
    """The offsets of a commit on partitions that exist. It has them after `read`."""

    def __init__(self, topics: Sequence[Fields], image: MetadataImage, *, by_id: bool) -> None:
        super().__init__(topics, image, by_id=by_id)
        self.offsets: list[TopicOffset] = []
        self.topic_ids: dict[str, TopicId] = {}

    def read(self) -> Steps[None]:
        for topic in self._topics:
            yield 1
            found = self._existing(topic)
            if found is None:
                continue
            name = found.name
            numbers = found.partitions
            self.topic_ids[name] = found.topic_id
            for part in in_parts(topic.partitions):
                self.offsets += [
                    new_tuple(
                        TopicOffset,
                        (
                            name,
                            item.partition_index,
                            item.committed_offset,
                            item.committed_leader_epoch,
                            item.committed_metadata or "",
                        ),
                    )
                    for item in part
                    if item.partition_index in numbers
                ]
                yield len(part)


@lru_cache(CACHED_RESULTS_MAX)
def _result(partition: int, code: ErrorCode, is_flexible: bool) -> Encoded:
    """Return a partition's entry, which is the same in the responses to commits and deletions.

    Encoding these entries anew took a sixth of the time of a commit.
    """
    no_tagged_fields = b"\0" if is_flexible else b""
    content = _RESULT.pack(partition, code) + no_tagged_fields
    return Encoded(content, partition_index=partition, error_code=code)


async def _finished[Result](steps: Steps[Result], *, may_pause: bool = True) -> Result:
    """Run the steps, and let other tasks run in between if there are many.

    Steps before a write `may_pause` only if the connection's next request can't overtake it.
    """
    count = 0
    try:
        while True:
            count += next(steps)
            if count >= ITEMS_PER_STEP and may_pause:
                count = 0
                await others_run()
    except StopIteration as stop:
        result: Result = stop.value
        return result


def _asked_offsets(
    topics: Sequence[Fields], fetched: Fetched, image: MetadataImage, *, by_id: bool
) -> Steps[list[dict[str, Any]]]:
    unknown = _no_offset(_unknown_code(by_id=by_id))
    answers = []
    for topic in topics:
        name = _topic(topic, image, by_id=by_id)
        partitions = []
        for number in topic.partition_indexes:
            if name is None:
                partitions.append({"partition_index": number, **unknown})
            else:
                partitions.append(fetched(name, number))
            yield 1
        answers.append({**_identity(topic, by_id=by_id), "partitions": partitions})
    return answers


def _all_offsets(
    places: Collection[tuple[str, int]], fetched: Fetched, image: MetadataImage, *, by_id: bool
) -> Steps[list[dict[str, Any]]]:
    """Return every topic with an offset. By id, only those that exist, since others have no id."""
    yield len(places)
    by_topic = grouped(places)
    answers: list[dict[str, Any]] = []
    for name in sorted(by_topic):
        partitions = []
        for number in sorted(by_topic[name]):
            partitions.append(fetched(name, number))
            yield 1
        if not by_id:
            answers.append({"name": name, "partitions": partitions})
        elif (topic := image.topics.get(name)) is not None:
            answers.append({"topic_id": topic.topic_id, "partitions": partitions})
    return answers


def _topic(topic: Fields, image: MetadataImage, *, by_id: bool) -> str | None:
    """Return the topic's name, or None for an unknown id."""
    name: str | None = image.topic_names.get(topic.topic_id) if by_id else topic.name
    return name


def _unknown_code(*, by_id: bool) -> ErrorCode:
    return ErrorCode.unknown_topic_id if by_id else ErrorCode.unknown_topic_or_partition


def _identity(topic: Fields, *, by_id: bool) -> dict[str, Any]:
    """Return how a response names the topic."""
    return {"topic_id": topic.topic_id} if by_id else {"name": topic.name}


def _fetched(value: OffsetValue | None) -> dict[str, Any]:
    if value is None:
        return _no_offset(ErrorCode.none)
    return {
        "committed_offset": value.offset,
        "committed_leader_epoch": value.leader_epoch,
        "metadata": value.metadata,
        "error_code": ErrorCode.none,
    }


def _no_offset(code: ErrorCode) -> dict[str, Any]:
    return {
        "committed_offset": NO_OFFSET,
        "committed_leader_epoch": -1,
        "metadata": "",
        "error_code": code,
    }
