"""Commits, fetches and deletes the offsets of groups.

A commit is answered only after its records are committed in `__consumer_offsets`. A transactional
commit has one step before that: the transaction coordinator confirms that the group's partition of
that topic belongs to the transaction (KIP-890). Its offsets are pending until the transaction ends.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Iterator, Mapping, Sequence
from typing import Any, Final

from raftlog.broker.cluster.metadata import MetadataFollower
from raftlog.broker.coordinators.groups import GroupCoordinators
from raftlog.broker.coordinators.log import ClientTransaction, client_error
from raftlog.broker.replication.replicas import ReplicaManager
from raftlog.broker.transactions.verification import TransactionVerifier
from raftlog.core.coordinators.groups.consumer.records import NO_EPOCH
from raftlog.core.coordinators.groups.offsets import (
    DEFAULT_RETENTION_MS,
    CommitRequest,
    TopicOffset,
    topic_ids_of,
)
from raftlog.core.coordinators.groups.records import OffsetValue
from raftlog.core.coordinators.shard import Outcome
from raftlog.core.coordinators.transactions.transaction import Producer
from raftlog.core.metadata.features import TRANSACTION_VERSION
from raftlog.errors import ApiError, ErrorCode, error_for
from raftlog.network.connection import RequestContext
from raftlog.protocol.acls import Operation, ResourceType
from raftlog.protocol.apis import ApiKey
from raftlog.protocol.batches import NO_SEQUENCE
from raftlog.protocol.messages import Fields
from raftlog.protocol.work_report import Raised
from raftlog.server.apis.groups import check_group_id
from raftlog.server.authorization import guards
from raftlog.server.authorization.items import Items
from raftlog.server.authorization.needs import READ_GROUP, WRITE_TRANSACTION, Need
from raftlog.server.dispatch.api import Api, answers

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

        def commit(offsets: Sequence[TopicOffset]) -> Awaitable[list[ErrorCode]]:
            asked = CommitRequest(
                member_id=request.member_id,
                group_instance_id=request.group_instance_id,
                generation=request.generation_id_or_member_epoch,
                offsets=offsets,
                retention_ms=request.retention_time if version < 5 else DEFAULT_RETENTION_MS,
                version=version,
                topic_ids=topic_ids_of((each.topic for each in offsets), self._metadata.image),
            )
            return self._coordinators.decide(
                group_id,
                lambda shard, context: shard.commit(group_id, asked, context),
                is_pipelined=True,
            )

        if version >= BY_ID_FROM:
            self._note_exceptions(request)
        return await self._commit(request.topics, commit, by_id=version >= BY_ID_FROM)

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

        async def commit(offsets: Sequence[TopicOffset]) -> list[ErrorCode]:
            asked = CommitRequest(
                member_id=request.member_id,
                group_instance_id=request.group_instance_id,
                generation=request.generation_id,
                offsets=offsets,
                knows_member_errors=version >= TXN_BY_ID_FROM,
                topic_ids=topic_ids_of((each.topic for each in offsets), self._metadata.image),
            )
            try:
                return await self._coordinators.decide(
                    group_id,
                    lambda shard, context: shard.commit_in_transaction(group_id, asked, context),
                    is_pipelined=True,
                    transaction=await self._verify(version, request),
                )
            except ApiError as error:
                if error.code is ErrorCode.coordinator_load_in_progress and version < LOADING_FROM:
                    raise error_for(ErrorCode.coordinator_not_available) from None
                raise

        return await self._commit(request.topics, commit, by_id=version >= TXN_BY_ID_FROM)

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

    async def _commit(
        self,
        topics: Sequence[Fields],
        commit: Callable[[Sequence[TopicOffset]], Awaitable[list[ErrorCode]]],
        *,
        by_id: bool,
    ) -> Mapping[str, Any]:
        """Commit the offsets on partitions that exist.

        `commit` returns an error code for each offset, or raises an error that applies to all.
        """
        answers, known, known_answers = self._split_by_existence(topics, by_id=by_id)
        offsets = [
            TopicOffset(
                name,
                item.partition_index,
                item.committed_offset,
                item.committed_leader_epoch,
                item.committed_metadata or "",
            )
            for name, item in known
        ]
        if offsets:
            try:
                codes = await commit(offsets)
            except ApiError as error:
                codes = [error.code] * len(offsets)
            for answer, code in zip(known_answers, codes, strict=True):
                answer["error_code"] = code
        return {"topics": answers}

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
                await self._fetch_group(version, group, require_stable) for group in request.groups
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
            shard = self._coordinators.shard(group_id)
            # Each member of a large group asks for only a few of its offsets.
            places = None if topics is None else self._places(version, topics)
            stored = shard.fetch(
                group_id, self._metadata.image, member_id=member_id, epoch=epoch, places=places
            )
        except ApiError as error:
            return {"group_id": group_id, "topics": (), "error_code": error.code}
        pending = shard.offsets.pending.of_group(group_id) if require_stable else ()

        def fetched(place: tuple[str, int]) -> dict[str, Any]:
            return (
                _no_offset(ErrorCode.unstable_offset_commit)
                if place in pending
                else _fetched(stored.get(place))
            )

        answers = []
        if topics is None:
            answers = self._all_offsets(version, {place: fetched(place) for place in stored})
        else:
            for topic in topics:
                name, unknown = self._topic(topic, by_id=version >= BY_ID_FROM)
                partitions = [
                    {
                        "partition_index": partition,
                        **(fetched((name, partition)) if name is not None else _no_offset(unknown)),
                    }
                    for partition in topic.partition_indexes
                ]
                answers.append(
                    {**_identity(topic, by_id=version >= BY_ID_FROM), "partitions": partitions}
                )
        return {"group_id": group_id, "topics": answers, "error_code": ErrorCode.none}

    def _places(self, version: int, topics: Sequence[Fields]) -> Iterator[tuple[str, int]]:
        """Yield the topics and partitions that an OffsetFetch asks for."""
        for topic in topics:
            name, _ = self._topic(topic, by_id=version >= BY_ID_FROM)
            if name is not None:
                yield from ((name, number) for number in topic.partition_indexes)

    def _all_offsets(
        self, version: int, fetched: Mapping[tuple[str, int], Mapping[str, Any]]
    ) -> list[dict[str, Any]]:
        """Return every topic with an offset.

        From v10 only those that still exist, since the others have no id.
        """
        by_topic: dict[str, list[dict[str, Any]]] = {}
        for topic, partition in sorted(fetched):
            by_topic.setdefault(topic, []).append(
                {"partition_index": partition, **fetched[topic, partition]}
            )
        known = self._metadata.image.topics
        if version < 10:
            return [
                {"name": name, "partitions": partitions} for name, partitions in by_topic.items()
            ]
        return [
            {"topic_id": known[name].topic_id, "partitions": partitions}
            for name, partitions in by_topic.items()
            if name in known
        ]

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
        answers, known, known_answers = self._split_by_existence(request.topics, by_id=False)
        places = [(name, item.partition_index) for name, item in known]
        try:
            check_group_id(request.group_id)
            codes = await self._coordinators.decide(
                request.group_id,
                lambda shard, context: shard.delete_offsets(request.group_id, places),
            )
        except ApiError as error:
            return {"error_code": error.code, "topics": ()}
        for answer, code in zip(known_answers, codes, strict=True):
            answer["error_code"] = code
        return {"error_code": ErrorCode.none, "topics": answers}

    # -- topics

    def _split_by_existence(
        self, topics: Sequence[Fields], *, by_id: bool
    ) -> tuple[list[dict[str, Any]], list[tuple[str, Fields]], list[dict[str, Any]]]:
        """Prepare the response, and find the partitions that exist.

        Return three lists:

        1. The response entries of all topics. Every partition has an "unknown topic" error.
        2. The topic name and the request item of each partition that exists.
        3. The response entries of those partitions. The caller sets their error codes.
        """
        answers = []
        known = []
        known_answers = []
        for topic in topics:
            name, unknown = self._topic(topic, by_id=by_id)
            numbers = self._partitions(name)
            partitions = [
                {"partition_index": item.partition_index, "error_code": unknown}
                for item in topic.partitions
            ]
            answers.append({**_identity(topic, by_id=by_id), "partitions": partitions})
            for item, answer in zip(topic.partitions, partitions, strict=True):
                if name is not None and item.partition_index in numbers:
                    known.append((name, item))
                    known_answers.append(answer)
        return answers, known, known_answers

    def _topic(self, topic: Fields, *, by_id: bool) -> tuple[str | None, ErrorCode]:
        """Return the topic's name, or None for an unknown id, and the code for an unknown topic."""
        if not by_id:
            return topic.name, ErrorCode.unknown_topic_or_partition
        return self._metadata.image.topic_names.get(topic.topic_id), ErrorCode.unknown_topic_id

    def _partitions(self, name: str | None) -> Container[int]:
        topic = None if name is None else self._metadata.image.topics.get(name)
        return () if topic is None else topic.partitions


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
