"""The group APIs in every supported version, from the encoded request to the encoded response."""

from __future__ import annotations

import asyncio
import pathlib
import sys
import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "node" / "broker"))

from asking import ask, router_of
from coordinator_fakes import GROUP, Broker1, image

from raftlog.base.errors import CoordinatorNotAvailable, ErrorCode
from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.base.protocol.acls import GROUP_OPERATIONS, OPERATIONS_NOT_REQUESTED
from raftlog.base.protocol.apis import API_VERSIONS, ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.base.protocol.primitives import STRING_BYTES_MAX
from raftlog.node.broker.coordinators.runtime import CoordinatorNode
from raftlog.node.core.coordinators.tenants import TRANSACTIONS
from raftlog.node.core.coordinators.transactions.transaction import Producer
from raftlog.node.core.metadata.entities import MetadataDelta, Topic
from raftlog.node.server.apis.consumer_groups import ConsumerGroupHandlers
from raftlog.node.server.apis.find_coordinator import FindCoordinatorHandler
from raftlog.node.server.apis.groups import GroupHandlers
from raftlog.node.server.apis.offsets import OffsetHandlers
from raftlog.testing.simulation.virtual_time import run

KEYS = (
    ApiKey.FIND_COORDINATOR,
    ApiKey.JOIN_GROUP,
    ApiKey.SYNC_GROUP,
    ApiKey.HEARTBEAT,
    ApiKey.LEAVE_GROUP,
    ApiKey.OFFSET_COMMIT,
    ApiKey.OFFSET_FETCH,
    ApiKey.OFFSET_DELETE,
    ApiKey.TXN_OFFSET_COMMIT,
    ApiKey.LIST_GROUPS,
    ApiKey.DESCRIBE_GROUPS,
    ApiKey.DELETE_GROUPS,
    ApiKey.CONSUMER_GROUP_HEARTBEAT,
    ApiKey.CONSUMER_GROUP_DESCRIBE,
)
TOPIC_ID = uuid.UUID(int=4711)
PROTOCOLS = (
    {"name": "range", "metadata": b"\0\0\0\0\0\x01\0\x01t"},
    {"name": "sticky", "metadata": b"\0\0\0\0\0\x01\0\x01t"},
)


def versions(key: ApiKey) -> list[int]:
    low, high = API_VERSIONS[key]
    return list(range(low, high + 1))


def each_version(*keys: ApiKey) -> Any:
    return pytest.mark.parametrize(
        ("key", "version"), [(key, version) for key in keys for version in versions(key)]
    )


class Transactions:
    """Broker 2 coordinates the transactional id "tx"."""

    tenant = TRANSACTIONS

    async def find(self, key: str, listener: str) -> CoordinatorNode:
        if key != "tx":
            raise CoordinatorNotAvailable("no leader")
        return CoordinatorNode(2, "node-2", 9092)


class Verifier:
    """The coordinators of transactions. They answer with `code`."""

    def __init__(self) -> None:
        self.code = ErrorCode.none
        self.asked: list[tuple[str, Producer, bool, bool]] = []

    async def verify(
        self,
        transactional_id: str,
        producer: Producer,
        partitions: Sequence[TopicPartition],
        *,
        adds: bool,
        knows_abortable: bool,
    ) -> Mapping[TopicPartition, ErrorCode]:
        assert [partition.topic for partition in partitions] == [GROUP_METADATA_TOPIC]
        self.asked.append((transactional_id, producer, adds, knows_abortable))
        return dict.fromkeys(partitions, self.code)


class Client:
    """Sends requests to the router of one broker with a topic `t` of two partitions."""

    def __init__(self, **settings: Any) -> None:
        start_image = image()
        partition = start_image.topics[GROUP_METADATA_TOPIC].partitions[0]
        topic = Topic(name="t", topic_id=TOPIC_ID, partitions={0: partition, 1: partition})
        topics = start_image.topics.changed({"t": topic})
        names = start_image.topic_names.changed({TOPIC_ID: "t"})
        start_image = replace(
            start_image, topics=topics, topic_names=names, features={"group.version": 1}
        )
        self.broker = Broker1(start_image=start_image, **settings)
        self.access = mock.Mock(describes=lambda context, topic: topic != "s")
        handlers = GroupHandlers(
            self.broker.settings,
            coordinators=self.broker.groups,
            share_offsets=None,
            metadata=self.broker.metadata,
            access=self.access,
        )  # type: ignore[arg-type]
        self.verifier = Verifier()
        parts: Any = {"replicas": self.broker.replicas, "verifier": self.verifier}
        offsets = OffsetHandlers(self.broker.groups, metadata=self.broker.metadata, **parts)
        consumers = ConsumerGroupHandlers(
            self.broker.settings, coordinators=self.broker.groups, metadata=self.broker.metadata
        )
        finder = FindCoordinatorHandler(self.broker.groups, Transactions())  # type: ignore[arg-type]
        self.router = router_of(handlers, offsets, consumers, finder)

    async def ask(self, key: ApiKey, version: int, /, **fields: Any) -> Fields:
        return await ask(self.router, key, version, fields)

    async def join(self, version: int = 9, member_id: str = "", **fields: Any) -> Fields:
        values = {
            "group_id": GROUP,
            "session_timeout": 10_000,
            "rebalance_timeout": 20_000,
            "protocol_type": "consumer",
            "protocols": PROTOCOLS,
        }
        values |= {"member_id": member_id, **fields}
        if version < 1:
            del values["rebalance_timeout"]
        return await self.ask(ApiKey.JOIN_GROUP, version, **values)

    async def joined(self, version: int = 9) -> Fields:
        answer = await self.join(version)
        if answer.error_code == ErrorCode.member_id_required:
            answer = await self.join(version, answer.member_id)
        assert answer.error_code == ErrorCode.none
        return answer

    async def sync(self, joined: Fields, version: int = 5, assignment: bytes = b"all") -> Fields:
        assignments = ({"member_id": joined.member_id, "assignment": assignment},)
        fields = {
            "group_id": GROUP,
            "generation_id": joined.generation_id,
            "member_id": joined.member_id,
            "assignments": assignments,
        }
        return await self.ask(
            ApiKey.SYNC_GROUP, version, **fields, protocol_type="consumer", protocol_name="range"
        )

    async def member(self) -> Fields:
        joined = await self.joined()
        assert (await self.sync(joined)).error_code == ErrorCode.none
        return joined

    async def commit(
        self,
        version: int,
        *,
        joined: Fields | None = None,
        name: str = "t",
        topic_id: uuid.UUID = TOPIC_ID,
        offset: int = 5,
    ) -> Fields:
        partitions = [
            {"partition_index": index, "committed_offset": offset, "committed_metadata": "note"}
            for index in (1, 9)
        ]
        topic = {"topic_id": topic_id} if version >= 10 else {"name": name}
        fields: dict[str, Any] = {
            "group_id": GROUP,
            "generation_id_or_member_epoch": -1,
            "member_id": "",
            "topics": [{**topic, "partitions": partitions}],
        }
        if joined is not None:
            fields |= {
                "generation_id_or_member_epoch": joined.generation_id,
                "member_id": joined.member_id,
            }
        if 2 <= version <= 4:
            fields["retention_time"] = -1
        return await self.ask(ApiKey.OFFSET_COMMIT, version, **fields)

    async def commit_in_transaction(
        self, version: int, *, offset: int = 5, **fields: Any
    ) -> list[ErrorCode]:
        partitions = [
            {"partition_index": index, "committed_offset": offset, "committed_metadata": "note"}
            for index in (1, 9)
        ]
        fields |= {
            "transactional_id": "tx",
            "group_id": GROUP,
            "producer_id": 7,
            "producer_epoch": 0,
        }
        topic = {"topic_id": TOPIC_ID} if version >= 6 else {"name": "t"}
        answer = await self.ask(
            ApiKey.TXN_OFFSET_COMMIT,
            version,
            topics=[{**topic, "partitions": partitions}],
            **fields,
        )
        return [one.error_code for one in answer.topics[0].partitions]

    async def fetch(
        self, version: int, *, wants_all: bool = False, group_id: str = GROUP
    ) -> Fields:
        topic = {"topic_id": TOPIC_ID} if version >= 10 else {"name": "t"}
        topics = None if wants_all else [{**topic, "partition_indexes": [0, 1]}]
        if version >= 8:
            answer = await self.ask(
                ApiKey.OFFSET_FETCH,
                version,
                groups=[{"group_id": group_id, "topics": topics}],
                require_stable=True,
            )
            return answer.groups[0]
        stable = {"require_stable": True} if version == 7 else {}
        return await self.ask(
            ApiKey.OFFSET_FETCH, version, group_id=group_id, topics=topics, **stable
        )


def with_client(
    scenario: Callable[[Client], Awaitable[None]], *, elected: bool = True, **settings: Any
) -> None:
    async def main() -> None:
        client = Client(**settings)
        if elected:
            await client.broker.elected()
        await scenario(client)
        await client.broker.groups.close()

    run(main())


def test_every_group_api_is_served():
    async def scenario(client: Client) -> None:
        assert set(KEYS) <= set(client.router.advertised)
        assert {key: client.router.advertised[key] for key in KEYS} == {
            key: API_VERSIONS[key] for key in KEYS
        }

    with_client(scenario)


@each_version(ApiKey.FIND_COORDINATOR)
def test_find_coordinator(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        if version >= 4:
            answer = await client.ask(key, version, coordinator_keys=["a", "b"], key_type=0)
            assert [
                (one.key, one.node_id, one.host, one.port, one.error_code)
                for one in answer.coordinators
            ] == [(name, 1, "127.0.0.1", 9001, 0) for name in ("a", "b")]
            found = (
                await client.ask(key, version, coordinator_keys=["tx", "none"], key_type=1)
            ).coordinators
            assert [(one.error_code, one.node_id, one.port) for one in found] == [
                (0, 2, 9092),
                (ErrorCode.coordinator_not_available, -1, -1),
            ]
            answer = (
                await client.ask(key, version, coordinator_keys=["tx"], key_type=2)
            ).coordinators[0]
            assert answer.error_code == ErrorCode.invalid_request
        else:
            answer = await client.ask(key, version, key="a")
            assert (answer.node_id, answer.host, answer.port, answer.error_code) == (
                1,
                "127.0.0.1",
                9001,
                0,
            )

    with_client(scenario)


@each_version(ApiKey.JOIN_GROUP)
def test_join(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        first = await client.join(version)
        if version >= 4:
            assert (first.error_code, first.generation_id) == (ErrorCode.member_id_required, -1)
            assert first.member_id.startswith("client-")
            first = await client.join(version, first.member_id)
        assert (first.error_code, first.generation_id, first.protocol_name, first.leader) == (
            0,
            1,
            "range",
            first.member_id,
        )
        assert [(one.member_id, one.metadata) for one in first.members] == [
            (first.member_id, PROTOCOLS[0]["metadata"])
        ]
        assert (await client.join(version, "stranger")).error_code == ErrorCode.unknown_member_id
        assert (await client.join(version, group_id="")).error_code == ErrorCode.invalid_group_id
        assert (
            await client.join(version, session_timeout=1)
        ).error_code == ErrorCode.invalid_session_timeout
        assert (
            await client.join(version, protocol_type="other")
        ).error_code == ErrorCode.inconsistent_group_protocol

    with_client(scenario)


def test_a_member_with_a_long_name_can_join() -> None:
    async def scenario(client: Client) -> None:
        name = "\U0001f600" * (STRING_BYTES_MAX // 4)
        # The response of this version can't contain longer strings.
        joined = await client.join(5, group_instance_id=name)
        assert (joined.error_code, joined.members[0].group_instance_id) == (ErrorCode.none, name)
        assert name.startswith(joined.member_id.partition("-")[0])

    with_client(scenario)


@each_version(ApiKey.SYNC_GROUP)
def test_sync(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        joined = await client.joined()
        answer = await client.sync(joined, version)
        assert (answer.error_code, answer.assignment) == (0, b"all")
        if version >= 5:
            assert (answer.protocol_type, answer.protocol_name) == ("consumer", "range")
            for wrong in (
                {"protocol_type": "consumer", "protocol_name": "sticky"},
                {"protocol_type": "consumer"},
                {"protocol_name": "range"},
            ):
                request = {
                    "group_id": GROUP,
                    "generation_id": 1,
                    "member_id": joined.member_id,
                    "assignments": (),
                    **wrong,
                }
                assert (
                    await client.ask(key, version, **request)
                ).error_code == ErrorCode.inconsistent_group_protocol
        joined.generation_id = 9
        assert (await client.sync(joined, version)).error_code == ErrorCode.illegal_generation

    with_client(scenario)


@each_version(ApiKey.HEARTBEAT)
def test_heartbeat(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        joined = await client.member()
        fields = {"group_id": GROUP, "generation_id": 1, "member_id": joined.member_id}
        assert (await client.ask(key, version, **fields)).error_code == 0
        assert (
            await client.ask(key, version, **{**fields, "generation_id": 2})
        ).error_code == ErrorCode.illegal_generation
        assert (
            await client.ask(key, version, **{**fields, "member_id": "x"})
        ).error_code == ErrorCode.unknown_member_id
        assert (
            await client.ask(key, version, **{**fields, "group_id": ""})
        ).error_code == ErrorCode.invalid_group_id

    with_client(scenario)


@each_version(ApiKey.LEAVE_GROUP)
def test_leave(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        joined = await client.member()
        if version < 3:
            assert (
                await client.ask(key, version, group_id=GROUP, member_id="x")
            ).error_code == ErrorCode.unknown_member_id
            assert (
                await client.ask(key, version, group_id=GROUP, member_id=joined.member_id)
            ).error_code == 0
            assert (
                await client.ask(key, version, group_id="other", member_id="x")
            ).error_code == ErrorCode.unknown_member_id
        else:
            members = [
                {"member_id": name, "group_instance_id": None} for name in ("x", joined.member_id)
            ]
            answer = await client.ask(key, version, group_id=GROUP, members=members)
            assert answer.error_code == 0
            assert [(one.member_id, one.error_code) for one in answer.members] == [
                ("x", ErrorCode.unknown_member_id),
                (joined.member_id, 0),
            ]
            answer = await client.ask(key, version, group_id="other", members=members[:1])
            assert (answer.error_code, answer.members[0].error_code) == (
                0,
                ErrorCode.unknown_member_id,
            )
        assert client.broker.described().state.value == "Empty"

    with_client(scenario)


@each_version(ApiKey.OFFSET_COMMIT)
def test_commit(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        joined = await client.member()
        answer = (await client.commit(version, joined=joined)).topics[0]
        assert answer.topic_id == TOPIC_ID if version >= 10 else answer.name == "t"
        assert [(one.partition_index, one.error_code) for one in answer.partitions] == [
            (1, 0),
            (9, _unknown(version)),
        ]
        answer = (
            await client.commit(version, joined=joined, name="nope", topic_id=uuid.UUID(int=1))
        ).topics[0]
        assert [one.error_code for one in answer.partitions] == [_unknown(version)] * 2
        answer = (await client.commit(version)).topics[0]
        assert answer.partitions[0].error_code == ErrorCode.unknown_member_id
        joined.generation_id = 8
        answer = (await client.commit(version, joined=joined)).topics[0]
        assert answer.partitions[0].error_code == ErrorCode.illegal_generation

    with_client(scenario)


def _unknown(version: int) -> ErrorCode:
    return ErrorCode.unknown_topic_id if version >= 10 else ErrorCode.unknown_topic_or_partition


@each_version(ApiKey.OFFSET_COMMIT)
def test_commit_with_a_generation_to_an_unknown_group(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        stranger = Fields()
        stranger.generation_id = 3
        stranger.member_id = "x"
        code = (await client.commit(version, joined=stranger)).topics[0].partitions[0].error_code
        assert code == (
            ErrorCode.group_id_not_found if version >= 9 else ErrorCode.illegal_generation
        )

    with_client(scenario)


@each_version(ApiKey.OFFSET_FETCH)
def test_fetch_offsets(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        await client.commit(9, offset=77)
        answer = await client.fetch(version)
        got = [
            (one.partition_index, one.committed_offset, one.metadata, one.error_code)
            for one in answer.topics[0].partitions
        ]
        assert got == [(0, -1, "", 0), (1, 77, "note", 0)]
        if version >= 2:
            answer = await client.fetch(version, wants_all=True)
            assert [
                (one.partition_index, one.committed_offset) for one in answer.topics[0].partitions
            ] == [(1, 77)]
            assert (
                answer.topics[0].topic_id == TOPIC_ID
                if version >= 10
                else answer.topics[0].name == "t"
            )
            assert (await client.fetch(version, wants_all=True, group_id="other")).topics == ()

    with_client(scenario)


@each_version(ApiKey.OFFSET_FETCH)
def test_fetch_offsets_from_the_wrong_broker(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        answer = await client.fetch(version)
        codes = {one.error_code for topic in answer.topics for one in topic.partitions} | (
            {answer.error_code} if version >= 2 else set()
        )
        assert codes == {ErrorCode.not_coordinator}
        assert bool(answer.topics) == (version < 8), (
            "aiokafka, which uses versions 2 and 3, only reads errors of partitions"
        )

    with_client(scenario, elected=False)


@each_version(ApiKey.TXN_OFFSET_COMMIT)
def test_commit_in_a_transaction(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        unknown = (
            ErrorCode.unknown_topic_id if version >= 6 else ErrorCode.unknown_topic_or_partition
        )
        client.verifier.code = ErrorCode.network_exception
        loading = (
            ErrorCode.coordinator_load_in_progress
            if version >= 2
            else ErrorCode.coordinator_not_available
        )
        assert await client.commit_in_transaction(version) == [loading, unknown]
        client.verifier.code = ErrorCode.invalid_producer_epoch
        assert await client.commit_in_transaction(version) == [
            ErrorCode.invalid_producer_epoch,
            unknown,
        ]
        assert client.broker.replicas.appends == 0
        client.verifier.code = ErrorCode.none
        client.verifier.asked.clear()
        assert await client.commit_in_transaction(version) == [0, unknown]
        assert await client.commit_in_transaction(version, offset=6) == [0, unknown]
        assert client.verifier.asked == [("tx", Producer(7, 0), version >= 5, version >= 4)], (
            "only the first commit of a transaction is verified"
        )
        for fetch_version, expected in (
            (6, (-1, 0)),
            (7, (-1, ErrorCode.unstable_offset_commit)),
            (10, (-1, ErrorCode.unstable_offset_commit)),
        ):
            found = (await client.fetch(fetch_version)).topics[0].partitions[1]
            assert (found.committed_offset, found.error_code) == expected
        await client.broker.end_transaction(7, committed=True)
        found = (await client.fetch(10)).topics[0].partitions[1]
        assert (found.committed_offset, found.error_code) == (6, 0)
        if version >= 3:
            fenced = {"member_id": "x", "generation_id_or_member_epoch": 3}
            assert await client.commit_in_transaction(version, **fenced) == [
                ErrorCode.unknown_member_id,
                unknown,
            ]

    with_client(scenario)


@each_version(ApiKey.TXN_OFFSET_COMMIT)
def test_commit_in_a_transaction_to_the_wrong_broker(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        assert (await client.commit_in_transaction(version))[0] == ErrorCode.not_coordinator
        assert not client.verifier.asked

    with_client(scenario, elected=False)


def test_offsets_of_several_groups():
    async def scenario(client: Client) -> None:
        await client.commit(9, offset=77)
        groups = [{"group_id": name, "topics": None} for name in (GROUP, "other")]
        answer = await client.ask(ApiKey.OFFSET_FETCH, 9, groups=groups, require_stable=False)
        assert [(one.group_id, one.error_code, len(one.topics)) for one in answer.groups] == [
            (GROUP, 0, 1),
            ("other", 0, 0),
        ]

    with_client(scenario)


def test_delete_offsets():
    async def scenario(client: Client) -> None:
        topics = [{"name": "t", "partitions": [{"partition_index": 1}, {"partition_index": 9}]}]
        answer = await client.ask(ApiKey.OFFSET_DELETE, 0, group_id=GROUP, topics=topics)
        assert (answer.error_code, answer.topics) == (ErrorCode.group_id_not_found, ())
        await client.commit(9)
        answer = await client.ask(ApiKey.OFFSET_DELETE, 0, group_id=GROUP, topics=topics)
        assert [one.error_code for one in answer.topics[0].partitions] == [
            0,
            ErrorCode.unknown_topic_or_partition,
        ]
        assert (await client.fetch(9, wants_all=True)).topics == ()

    with_client(scenario)


@each_version(ApiKey.LIST_GROUPS)
def test_list_groups(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        await client.member()
        answer = await client.ask(key, version)
        assert [(one.group_id, one.protocol_type) for one in answer.groups] == [(GROUP, "consumer")]
        if version >= 4:
            assert answer.groups[0].group_state == "Stable"
            assert len((await client.ask(key, version, states_filter=["STABLE"])).groups) == 1
            assert len((await client.ask(key, version, states_filter=["Empty"])).groups) == 0
        if version >= 5:
            assert answer.groups[0].group_type == "classic"
            assert len((await client.ask(key, version, types_filter=["classic"])).groups) == 1
            assert len((await client.ask(key, version, types_filter=["consumer"])).groups) == 0

    with_client(scenario)


@each_version(ApiKey.DESCRIBE_GROUPS)
def test_describe_groups(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        joined = await client.member()
        asked = {"include_authorized_operations": True} if version >= 3 else {}
        known, unknown = (await client.ask(key, version, groups=[GROUP, "other"], **asked)).groups
        assert (known.error_code, known.group_state, known.protocol_type, known.protocol_data) == (
            0,
            "Stable",
            "consumer",
            "range",
        )
        member = known.members[0]
        assert (
            member.member_id,
            member.client_id,
            member.client_host,
            member.member_assignment,
        ) == (
            joined.member_id,
            "client",
            "/127.0.0.1",
            b"all",
        )
        assert unknown.group_state == "Dead"
        assert unknown.error_code == (ErrorCode.group_id_not_found if version >= 6 else 0)
        if version >= 3:
            assert known.authorized_operations == GROUP_OPERATIONS
            assert unknown.authorized_operations == (
                GROUP_OPERATIONS if version < 6 else OPERATIONS_NOT_REQUESTED
            )

    with_client(scenario)


@each_version(ApiKey.DELETE_GROUPS)
def test_delete_groups(key: ApiKey, version: int):
    async def scenario(client: Client) -> None:
        joined = await client.member()
        answer = await client.ask(key, version, groups_names=[GROUP, "other"])
        assert [one.error_code for one in answer.results] == [
            ErrorCode.non_empty_group,
            ErrorCode.group_id_not_found,
        ]
        await client.ask(ApiKey.LEAVE_GROUP, 0, group_id=GROUP, member_id=joined.member_id)
        answer = await client.ask(key, version, groups_names=[GROUP])
        assert [(one.group_id, one.error_code) for one in answer.results] == [(GROUP, 0)]

    with_client(scenario)


def test_static_members():
    async def scenario(client: Client) -> None:
        first = await client.join(9, group_instance_id="i")
        assert (first.error_code, first.skip_assignment) == (0, False)
        assert (await client.sync(first)).error_code == 0
        second = await client.join(9, group_instance_id="i")
        assert (second.error_code, second.skip_assignment, second.generation_id) == (0, True, 1)
        fields = {
            "group_id": GROUP,
            "generation_id": 1,
            "member_id": first.member_id,
            "group_instance_id": "i",
        }
        assert (
            await client.ask(ApiKey.HEARTBEAT, 4, **fields)
        ).error_code == ErrorCode.fenced_instance_id

    with_client(scenario)


def test_a_disconnect_during_a_rebalance_does_not_affect_others():
    async def scenario(client: Client) -> None:
        joined = await client.member()
        newcomer = await client.join()
        waiting = asyncio.ensure_future(client.join(9, newcomer.member_id))
        await asyncio.sleep(1)
        waiting.cancel()
        again = await client.join(9, joined.member_id)
        assert (again.generation_id, len(again.members)) == (2, 2)
        assert (await client.sync(again)).error_code == 0

    with_client(scenario)


@each_version(ApiKey.CONSUMER_GROUP_HEARTBEAT)
def test_consumer_group_heartbeat(key: ApiKey, version: int) -> None:
    async def scenario(client: Client) -> None:
        said = {
            "group_id": GROUP,
            "member_epoch": 0,
            "rebalance_timeout": 30_000,
            "subscribed_topic_names": ["t"],
            "topic_partitions": (),
        }
        joined = await client.ask(key, version, member_id="m" if version >= 1 else "", **said)
        assert (joined.error_code, joined.member_epoch, joined.heartbeat_interval) == (
            ErrorCode.none,
            1,
            5000,
        )
        assert [
            (topic.topic_id, topic.partitions) for topic in joined.assignment.topic_partitions
        ] == [(TOPIC_ID, (0, 1))]
        beat = {"group_id": GROUP, "member_id": joined.member_id, "topic_partitions": None}
        again = await client.ask(key, version, member_epoch=1, **beat)
        assert again.assignment == joined.assignment, (
            "the assignment must be repeated until the member confirms it"
        )
        confirmed = [{"topic_id": TOPIC_ID, "partitions": [0, 1]}]
        for owned in (confirmed, None):
            again = await client.ask(
                key, version, member_epoch=1, **{**beat, "topic_partitions": owned}
            )
            assert (again.error_code, again.assignment) == (ErrorCode.none, None)
        fenced = await client.ask(key, version, member_epoch=9, **beat)
        assert fenced.error_code == ErrorCode.fenced_member_epoch
        assert "greater member epoch (9)" in fenced.error_message
        second = await client.ask(key, version, member_id="n" if version >= 1 else "", **said)
        assert second.member_id not in ("", joined.member_id)
        refused = await client.ask(key, version, member_id="x", server_assignor="none", **said)
        assert refused.error_code == ErrorCode.unsupported_assignor
        left = await client.ask(key, version, member_epoch=-1, **beat)
        assert (left.error_code, left.member_epoch) == (ErrorCode.none, -1)
        if version >= 1:
            bad = await client.ask(key, version, member_id="x", subscribed_topic_regex="(", **said)
            assert bad.error_code == ErrorCode.invalid_regular_expression

    with_client(scenario)


def test_consumer_groups_need_a_finalized_feature() -> None:
    async def scenario(client: Client) -> None:
        client.broker.metadata.image = replace(client.broker.metadata.image, features={})
        joining = {
            "member_epoch": 0,
            "rebalance_timeout": 30_000,
            "subscribed_topic_names": ["t"],
            "topic_partitions": (),
        }
        beat = await client.ask(
            ApiKey.CONSUMER_GROUP_HEARTBEAT, 1, group_id=GROUP, member_id="m", **joining
        )
        described = await client.ask(ApiKey.CONSUMER_GROUP_DESCRIBE, 1, group_ids=[GROUP])
        assert (beat.error_code, described.groups[0].error_code) == (
            ErrorCode.unsupported_version,
            ErrorCode.unsupported_version,
        )

    with_client(scenario)


def test_heartbeats_are_accepted_while_the_coordinator_loads() -> None:
    async def scenario(client: Client) -> None:
        client.broker.replicas.load_gate = asyncio.Event()
        await client.broker.elected()
        fields = {"group_id": GROUP, "generation_id": 1, "member_id": "m"}
        assert (await client.ask(ApiKey.HEARTBEAT, 4, **fields)).error_code == ErrorCode.none
        assert (await client.join()).error_code == ErrorCode.coordinator_load_in_progress
        client.broker.replicas.load_gate.set()
        await asyncio.sleep(0.01)
        assert (
            await client.ask(ApiKey.HEARTBEAT, 4, **fields)
        ).error_code == ErrorCode.unknown_member_id

    with_client(scenario, elected=False)


@each_version(ApiKey.CONSUMER_GROUP_DESCRIBE)
def test_consumer_group_describe(key: ApiKey, version: int) -> None:
    async def scenario(client: Client) -> None:
        said = {
            "member_epoch": 0,
            "rebalance_timeout": 30_000,
            "subscribed_topic_names": ["t"],
            "topic_partitions": (),
            "rack_id": "r",
        }
        await client.ask(
            ApiKey.CONSUMER_GROUP_HEARTBEAT,
            1,
            group_id=GROUP,
            member_id="m",
            instance_id="i",
            **said,
        )
        answer = await client.ask(
            key, version, group_ids=[GROUP, "unknown", ""], include_authorized_operations=True
        )
        found, unknown, empty = answer.groups
        assert (
            found.group_state,
            found.group_epoch,
            found.assignment_epoch,
            found.assignor_name,
        ) == ("Stable", 1, 1, "uniform")
        assert found.authorized_operations == GROUP_OPERATIONS
        (member,) = found.members
        assert (member.member_id, member.instance_id, member.rack_id, member.member_epoch) == (
            "m",
            "i",
            "r",
            1,
        )
        assert (member.client_id, member.client_host, member.subscribed_topic_names) == (
            "client",
            "/127.0.0.1",
            ("t",),
        )
        for assignment in (member.assignment, member.target_assignment):
            assert [
                (topic.topic_id, topic.topic_name, topic.partitions)
                for topic in assignment.topic_partitions
            ] == [(TOPIC_ID, "t", (0, 1))]
        if version >= 1:
            assert member.member_type == 1
        assert (unknown.error_code, unknown.group_id) == (ErrorCode.group_id_not_found, "unknown")
        assert empty.error_code in (ErrorCode.invalid_group_id, ErrorCode.not_coordinator)

        old = await client.ask(ApiKey.DESCRIBE_GROUPS, 5, groups=[GROUP])
        assert (old.groups[0].error_code, old.groups[0].group_state) == (ErrorCode.none, "Dead"), (
            "old versions must report a dead group"
        )
        new = await client.ask(ApiKey.DESCRIBE_GROUPS, 6, groups=[GROUP])
        assert new.groups[0].error_code == ErrorCode.group_id_not_found
        assert "is not a classic group" in new.groups[0].error_message
        listed = await client.ask(
            ApiKey.LIST_GROUPS, 5, states_filter=["STABLE"], types_filter=["Consumer"]
        )
        assert [
            (group.group_id, group.group_state, group.group_type) for group in listed.groups
        ] == [(GROUP, "Stable", "consumer")]
        assert (await client.ask(ApiKey.LIST_GROUPS, 5, types_filter=["classic"])).groups == ()

    with_client(scenario)


@pytest.mark.parametrize("version", [1, 9])
@pytest.mark.parametrize(
    ("topic", "wait_s"),
    [(b"t", 0), (b"n", 1), (b"x", 3), (b"s", 0)],
    ids=["exists", "created", "never created", "secret"],
)
def test_a_new_consumer_waits_a_moment_for_its_topic(
    version: int, topic: bytes, wait_s: int
) -> None:
    async def scenario(client: Client) -> None:
        metadata = client.broker.metadata
        new = replace(metadata.image.topics["t"], name="n")
        created = replace(metadata.image, topics=metadata.image.topics.changed({"n": new}))
        loop = asyncio.get_running_loop()
        loop.call_later(1, metadata.publish, created, MetadataDelta())
        began_s = loop.time()
        protocols = [{"name": "range", "metadata": b"\0\0\0\0\0\1\0\1" + topic + b"\xff" * 4}]
        answer = await client.join(version, protocols=protocols)
        if version >= 4:
            answer = await client.join(version, answer.member_id, protocols=protocols)
        assert (answer.error_code, round(loop.time() - began_s)) == (ErrorCode.none, wait_s)

    with_client(scenario)


def test_a_small_commit_does_not_overtake_a_large_one() -> None:
    async def main() -> None:
        client = Client()
        await client.broker.elected()

        def commit(offset: int, indexes: Sequence[int]) -> Awaitable[Fields]:
            partitions = [{"partition_index": each, "committed_offset": offset} for each in indexes]
            return client.ask(
                ApiKey.OFFSET_COMMIT,
                9,
                group_id=GROUP,
                generation_id_or_member_epoch=-1,
                topics=[{"name": "t", "partitions": partitions}],
            )

        large, _ = await asyncio.gather(commit(1, range(210)), commit(2, [0]))
        codes = [each.error_code for each in large.topics[0].partitions]
        assert codes == [ErrorCode.none] * 2 + [ErrorCode.unknown_topic_or_partition] * 208
        assert await client.broker.offset() == 2

    run(main())
