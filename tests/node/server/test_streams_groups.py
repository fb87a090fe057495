"""The APIs of streams groups in every version, from the encoded request to the encoded response."""

from __future__ import annotations

import asyncio
import pathlib
import sys
import uuid
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "node" / "broker"))

from asking import ask, router_of
from coordinator_fakes import GROUP, Broker1, image

from raftlog.base.errors import ApiError, ErrorCode
from raftlog.base.ids import GROUP_METADATA_TOPIC
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.core.metadata.entities import MetadataDelta, Topic
from raftlog.node.server.apis.groups import GroupHandlers
from raftlog.node.server.apis.streams_groups import StreamsGroupHandlers
from raftlog.node.server.authorization import guards
from raftlog.testing.simulation.virtual_time import run

SOURCE = {
    "subtopology_id": "0",
    "source_topics": ("in",),
    "source_topic_regex": (),
    "repartition_sink_topics": (),
    "repartition_source_topics": (),
}
LOG = {
    "name": "log",
    "partitions": 0,
    "replication_factor": 0,
    "topic_configs": ({"key": "cleanup.policy", "value": "compact"},),
}
TOPOLOGY = {
    "epoch": 0,
    "subtopologies": ({**SOURCE, "state_changelog_topics": (LOG,), "copartition_groups": ()},),
}
JOIN = {
    "member_epoch": 0,
    "rebalance_timeout": 60_000,
    "topology": TOPOLOGY,
    "active_tasks": (),
    "standby_tasks": (),
    "warmup_tasks": (),
    "process_id": "p",
}
UNCHANGED: dict[str, Any] = dict.fromkeys(
    (
        "active_tasks",
        "standby_tasks",
        "warmup_tasks",
        "client_tags",
        "task_offsets",
        "task_end_offsets",
    )
)
NODE = {
    "name": "source",
    "node_type": 1,
    "source_topics": ("in",),
    "sink_topic": None,
    "stores": (),
    "successors": (),
}
DESCRIPTION = {"subtopologies": ({"subtopology_id": "0", "nodes": (NODE,)},), "global_stores": ()}


class Client:
    """Sends requests to one broker, which has the topic `in` with two partitions."""

    def __init__(self, streams_version: int = 1) -> None:
        self.broker = Broker1(
            start_image=replace(self.image_of("in"), features={"streams.version": streams_version})
        )
        coordinators = self.broker.groups
        metadata = self.broker.metadata
        self.topics = AutoTopics(
            self.broker.settings,
            metadata=metadata,
            channel=self.broker.channel,
            clock=self.broker.channel,
        )  # type: ignore[arg-type]
        streams = StreamsGroupHandlers(
            self.broker.settings,
            coordinators=coordinators,
            metadata=metadata,
            auto_topics=self.topics,
        )
        self.router = router_of(
            streams,
            GroupHandlers(
                self.broker.settings,
                coordinators=coordinators,
                share_offsets=None,
                metadata=metadata,
            ),
        )

    @staticmethod
    def image_of(*names: str) -> Any:
        start_image = image()
        partition = start_image.topics[GROUP_METADATA_TOPIC].partitions[0]
        topics = {
            name: Topic(
                name=name,
                topic_id=uuid.uuid5(uuid.NAMESPACE_DNS, name),
                partitions={0: partition, 1: partition},
            )
            for name in names
        }
        return replace(
            start_image, topics=start_image.topics.changed(topics), features={"streams.version": 1}
        )

    async def beat(self, version: int, member_id: str = "m", **fields: Any) -> Fields:
        values = {
            "group_id": GROUP,
            "member_id": member_id,
            "endpoint_information_epoch": 0,
            **UNCHANGED,
            "shutdown_application": False,
            **fields,
        }
        return await ask(self.router, ApiKey.STREAMS_GROUP_HEARTBEAT, version, values)


def played(scenario: Callable[[Client], Awaitable[None]], **options: int) -> None:
    async def main() -> None:
        client = Client(**options)
        await client.broker.elected()
        await scenario(client)

    run(main())


@pytest.mark.parametrize("version", [0, 1], ids="version={}".format)
def test_a_member_joins_gets_its_tasks_and_leaves(version: int) -> None:
    async def scenario(client: Client) -> None:
        joined = await client.beat(version, **JOIN)
        assert (
            joined.error_code,
            joined.member_id,
            joined.active_tasks,
            joined.heartbeat_interval,
        ) == (ErrorCode.none, "m", (), 5000)
        assert [(status.status_code, status.status_detail) for status in joined.status] == [
            (3, "Internal topics are missing: log")
        ]
        await asyncio.sleep(0.01)
        (created,) = client.broker.channel.created
        assert created == {
            "name": "log",
            "num_partitions": 2,
            "replication_factor": -1,
            "assignments": [],
            "configs": [{"name": "cleanup.policy", "value": "compact"}],
        }
        client.broker.metadata.publish(
            client.image_of("in", "log"), MetadataDelta(changed_topics=frozenset({"log"}))
        )
        await asyncio.sleep(0.01)
        told = await client.beat(version, member_epoch=joined.member_epoch)
        assert [(tasks.subtopology_id, tasks.partitions) for tasks in told.active_tasks] == [
            ("0", (0, 1))
        ]
        assert told.status == ()
        lag = told.acceptable_recovery_lag if version >= 1 else told.acceptable_recovery_lag_legacy
        assert lag == 10_000
        same = await client.beat(version, member_epoch=told.member_epoch)
        assert (same.active_tasks, same.standby_tasks, same.warmup_tasks) == (None, None, None)
        (group,) = (
            await ask(
                client.router,
                ApiKey.STREAMS_GROUP_DESCRIBE,
                version,
                {"group_ids": (GROUP,), "include_authorized_operations": False},
            )
        ).groups
        assert (
            group.error_code,
            group.group_state,
            group.topology.subtopologies[0].state_changelog_topics[0].partitions,
        ) == (
            ErrorCode.none,
            "Stable",
            2,
        )
        assert group.members[0].assignment == group.members[0].target_assignment
        (listed,) = (
            await ask(
                client.router,
                ApiKey.LIST_GROUPS,
                5,
                {"states_filter": (), "types_filter": ("Streams",)},
            )
        ).groups
        assert (listed.group_id, listed.group_type, listed.protocol_type) == (
            GROUP,
            "streams",
            "streams",
        )
        assert (await client.beat(version, member_epoch=-1)).member_epoch == -1
        deleted = await ask(client.router, ApiKey.DELETE_GROUPS, 2, {"groups_names": (GROUP,)})
        assert deleted.results[0].error_code == ErrorCode.none

    played(scenario)


def test_topologies_are_described_for_people() -> None:
    async def scenario(client: Client) -> None:
        joined = await client.beat(1, **JOIN)
        assert joined.topology_description_required
        assert not (
            await client.beat(1, member_epoch=joined.member_epoch)
        ).topology_description_required, "one member is asked at a time"

        async def describe(*, wanted: bool = True) -> Fields:
            asked = {
                "group_ids": (GROUP,),
                "include_authorized_operations": False,
                "include_topology_description": wanted,
            }
            (group,) = (await ask(client.router, ApiKey.STREAMS_GROUP_DESCRIBE, 1, asked)).groups
            return group

        async def push(member_id: str, epoch: int) -> int:
            fields = {
                "group_id": GROUP,
                "member_id": member_id,
                "topology_epoch": epoch,
                "topology_description": DESCRIPTION,
            }
            code: int = (
                await ask(
                    client.router, ApiKey.STREAMS_GROUP_TOPOLOGY_DESCRIPTION_UPDATE, 0, fields
                )
            ).error_code
            return code

        assert (await describe(wanted=False)).topology_description_status == 0
        assert (await describe()).topology_description_status == 1
        assert await push("other", 0) == ErrorCode.unknown_member_id
        assert await push("m", 1) == ErrorCode.invalid_request
        assert await push("m", 0) == ErrorCode.none
        found = await describe()
        assert (found.topology_description_status, found.assignor_name) == (3, "sticky")
        assert found.topology_description.subtopologies[0].nodes[0].name == "source"

    played(scenario)


def test_bad_requests_get_kafkas_errors() -> None:
    async def scenario(client: Client) -> None:
        def reading(topic: str) -> dict[str, Any]:
            return {
                "epoch": 0,
                "subtopologies": ({**TOPOLOGY["subtopologies"][0], "source_topics": (topic,)},),
            }  # type: ignore[index]

        for fields, code, text in (
            (
                JOIN | {"rebalance_timeout": -1},
                ErrorCode.invalid_request,
                "RebalanceTimeoutMs must be provided in first request.",
            ),
            (
                JOIN | {"topology": None},
                ErrorCode.invalid_request,
                "Topology must be non-null when (re-)joining.",
            ),
            (
                JOIN | {"member_epoch": 1},
                ErrorCode.invalid_request,
                "Topology can only be provided when (re-)joining.",
            ),
            (
                JOIN | {"active_tasks": None},
                ErrorCode.invalid_request,
                "ActiveTasks must be empty when (re-)joining.",
            ),
            (
                JOIN | UNCHANGED,
                ErrorCode.invalid_request,
                "ActiveTasks must be empty when (re-)joining.",
            ),
            (
                {"member_epoch": 1, "active_tasks": ()},
                ErrorCode.invalid_request,
                "If one task-type is non-null, all must be non-null.",
            ),
            (JOIN | {"instance_id": ""}, ErrorCode.invalid_request, "InstanceId can't be empty."),
            ({"member_epoch": -2}, ErrorCode.invalid_request, "InstanceId can't be null."),
            (
                {"member_epoch": -3},
                ErrorCode.invalid_request,
                "MemberEpoch is -3, but must be greater than or equal to -2.",
            ),
            (
                {"member_epoch": 5},
                ErrorCode.group_id_not_found,
                f"Streams group {GROUP} not found.",
            ),
            (
                JOIN | {"topology": reading("a b")},
                ErrorCode.streams_invalid_topology,
                "Topic names a b are not valid topic names.",
            ),
            (
                JOIN | {"topology": reading(GROUP_METADATA_TOPIC)},
                ErrorCode.streams_invalid_topology,
                (
                    "Use of Kafka internal topics __consumer_offsets in a Kafka Streams "
                    "topology is prohibited."
                ),
            ),
        ):
            answer = await client.beat(1, **fields)
            assert (answer.error_code, answer.error_message, answer.active_tasks) == (
                code,
                text,
                None,
            )

    played(scenario)


def test_the_protocol_needs_its_feature() -> None:
    async def scenario(client: Client) -> None:
        assert (await client.beat(1, **JOIN)).error_code == ErrorCode.unsupported_version

    played(scenario, streams_version=0)


def test_an_application_must_be_allowed_to_see_its_topics() -> None:
    """The heartbeat is refused, and the group hidden, from somebody who may not describe one of its
    topics.
    """
    topology = SimpleNamespace(
        subtopologies=[
            SimpleNamespace(
                **TOPOLOGY["subtopologies"][0]
                | {"state_changelog_topics": [SimpleNamespace(**LOG)]}
            )
        ]
    )  # type: ignore[index]
    described = {"group_id": GROUP, "topology": {"subtopologies": TOPOLOGY["subtopologies"]}}

    async def handler(*_: object) -> dict[str, Any]:
        return {"groups": [described]}

    async def main(hidden: str) -> tuple[bool, bool]:
        access: Any = SimpleNamespace(
            allows=lambda context, operation, kind, name, **_: name != hidden
        )
        context: Any = SimpleNamespace(holds_connection=False)
        seen = await guards.streams_group_describe(access, handler, context, Fields())
        try:
            await guards.streams_group_heartbeat(
                access, handler, context, Fields(topology=topology)
            )  # type: ignore[misc]
        except ApiError as error:
            assert error.code is ErrorCode.topic_authorization_failed
            return False, seen["groups"] == [described]
        return True, seen["groups"] == [described]

    assert [asyncio.run(main(hidden)) for hidden in ("in", "log", "other")] == [
        (False, False),
        (False, False),
        (True, True),
    ]
