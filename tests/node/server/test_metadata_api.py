"""The Metadata API before and after the failure of a broker."""

from __future__ import annotations

import asyncio
import inspect
import random
import uuid
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from raftlog.base.config.loading import load
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import (
    Fields,
    decode_request,
    decode_response,
    encode_request_body,
    encode_response,
)
from raftlog.base.slices import STEPS_PER_REQUEST_SLICE_MAX
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.metadata.image import (
    Broker,
    BrokerEndpoint,
    MetadataDelta,
    MetadataImage,
    Partition,
    Topic,
)
from raftlog.node.core.metadata.persistent import PersistentMap
from raftlog.node.server.apis import metadata
from raftlog.node.server.apis.metadata import ClusterHandlers
from raftlog.testing.simulation.virtual_time import VirtualClock, run

LISTENER = "PLAINTEXT"
TOPIC_ID = uuid.UUID(int=1000)


def broker(node_id: int, *, fenced: bool = False) -> Broker:
    return Broker(
        node_id=node_id,
        epoch=1,
        incarnation_id=uuid.UUID(int=node_id),
        endpoints={LISTENER: BrokerEndpoint("127.0.0.1", 9000 + node_id, 0)},
        rack=None,
        fenced=fenced,
        in_controlled_shutdown=False,
        directories=(),
        features={},
    )


def image(offset: int, *, leader: int, fenced: frozenset[int] = frozenset()) -> MetadataImage:
    partition = Partition(
        replicas=(1, 2, 3), isr=(1, 2, 3), leader=leader, leader_epoch=0, partition_epoch=0
    )
    topic = Topic("events", TOPIC_ID, {0: partition})
    return msgspec.structs.replace(
        MetadataImage(),
        offset=offset,
        brokers={node_id: broker(node_id, fenced=node_id in fenced) for node_id in (1, 2, 3)},
        topics=PersistentMap[str, Topic]().changed({"events": topic}, ()),
        topic_names=PersistentMap[uuid.UUID, str]().changed({TOPIC_ID: "events"}, ()),
    )


class Setup:
    def __init__(self, *, auto_create: bool = True) -> None:
        self.follower = MetadataFollower(MetadataImage())
        self.created: list[str] = []
        self.is_cut_off = False
        self.handlers = ClusterHandlers(
            load(
                overrides={
                    "node.id": "2",
                    "process.roles": "broker",
                    "controller.quorum.voters": "1@c:1",
                    "auto.create.topics.enable": str(auto_create).lower(),
                }
            ),
            cluster_id="abc",
            metadata=self.follower,
            auto_topics=SimpleNamespace(
                create=lambda names, **_: self.created.extend(names), is_refused=lambda _: False
            ),
            rng=random.Random(1),
            is_cut_off=lambda: self.is_cut_off,
            clock=VirtualClock(asyncio.get_running_loop()),
        )
        self.publish(image(1, leader=1))

    def publish(self, new: MetadataImage) -> None:
        self.follower.publish(new, MetadataDelta(changed_brokers=set(new.brokers)))

    def ask(self, version: int = 13, **fields: Any) -> Any:
        context = SimpleNamespace(api_version=version, listener=LISTENER)
        body = encode_request_body(
            ApiKey.METADATA, version, {"topics": [{"name": "events"}], **fields}
        )
        answer = self.handlers.metadata(context, decode_request(ApiKey.METADATA, version, body))  # type: ignore[arg-type]

        async def later() -> Any:
            assert inspect.isawaitable(answer)
            return received(await answer, version)

        return later() if inspect.isawaitable(answer) else received(answer, version)


def received(answer: Mapping[str, Any], version: int) -> Any:
    """Return a response as its client reads it."""

    def plain(value: Any) -> Any:
        if isinstance(value, tuple):
            return [plain(item) for item in value]
        return (
            {name: plain(item) for name, item in vars(value).items()}
            if isinstance(value, Fields)
            else value
        )

    return plain(
        decode_response(
            ApiKey.METADATA, version, encode_response(ApiKey.METADATA, version, 1, answer)
        )[1]
    )


def leader_of(answer: Mapping[str, Any]) -> int:
    leader: int = answer["topics"][0]["partitions"][0]["leader_id"]
    return leader


def listed(answer: Mapping[str, Any]) -> list[int]:
    return [broker["node_id"] for broker in answer["brokers"]]


def test_metadata_waits_for_the_next_leader_while_one_fails() -> None:
    async def main() -> None:
        setup = Setup()
        setup.handlers.suspect(1)
        answer = setup.ask()
        assert inspect.isawaitable(answer)
        waiting = asyncio.ensure_future(answer)
        await asyncio.sleep(0.2)
        assert not waiting.done()
        setup.publish(image(2, leader=3, fenced=frozenset({1})))
        assert leader_of(await waiting) == 3
        assert leader_of(setup.ask()) == 3  # No broker is suspected any more.

    run(main())


def test_a_wrong_suspicion_ends() -> None:
    async def main() -> None:
        setup = Setup()
        setup.handlers.suspect(1)
        began = asyncio.get_running_loop().time()
        assert leader_of(await setup.ask()) == 1
        assert 0.4 < asyncio.get_running_loop().time() - began < 0.6
        assert leader_of(setup.ask()) == 1

    run(main())


def test_a_dead_broker_is_listed_for_a_while_but_leads_nothing() -> None:
    async def main() -> None:
        setup = Setup()
        setup.publish(image(2, leader=3, fenced=frozenset({1})))
        answer = setup.ask()
        assert sorted(listed(answer)) == [1, 2, 3]
        assert answer["topics"][0]["partitions"][0]["offline_replicas"] == [1]
        await asyncio.sleep(5.1)
        assert listed(setup.ask()) == [2, 3]

    run(main())


def test_unknown_topics_are_created_only_if_client_and_cluster_allow_it() -> None:
    async def main() -> None:
        absent = [{"name": "absent"}]
        setup = Setup()
        answer = setup.ask(topics=absent, allow_auto_topic_creation=False)
        assert answer["topics"][0]["error_code"] is ErrorCode.unknown_topic_or_partition
        assert setup.created == []
        setup.ask(topics=absent)
        assert setup.created == ["absent"]
        forbidden = Setup(auto_create=False)
        forbidden.ask(topics=absent)
        assert forbidden.created == []
        illegal = setup.ask(topics=[{"name": "a/b"}])
        assert illegal["topics"][0]["error_code"] is ErrorCode.invalid_topic_exception
        unknown_id = setup.ask(
            topics=[{"name": None, "topic_id": uuid.UUID(int=5)}],
            include_topic_authorized_operations=True,
        )
        assert unknown_id["topics"][0]["error_code"] is ErrorCode.unknown_topic_id
        assert unknown_id["topics"][0]["topic_authorized_operations"] == -(2**31)  # Not known.
        assert setup.created == ["absent"]

    run(main())


def test_version_0_omits_missing_brokers() -> None:
    async def main() -> None:
        setup = Setup()
        setup.publish(image(2, leader=3, fenced=frozenset({1})))
        partition = setup.ask(version=0)["topics"][0]["partitions"][0]
        assert partition["replica_nodes"] == [2, 3]
        assert partition["error_code"] is ErrorCode.replica_not_available
        all_topics = setup.ask(version=0, topics=())
        assert [topic["name"] for topic in all_topics["topics"]] == ["events"]
        assert setup.ask(topics=())["topics"] == []

    run(main())


def test_a_topic_is_encoded_once_for_many_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        setup = Setup()
        encoded = []
        right = metadata.encode_item_in_steps
        monkeypatch.setattr(
            metadata,
            "encode_item_in_steps",
            lambda *arguments: encoded.append(arguments) or right(*arguments),
        )  # type: ignore[func-returns-value]
        answers = [setup.ask(topics=[{"name": "events"}, {"name": "none"}]) for _ in range(100)]
        assert len(encoded) == 1
        assert all(answer["topics"] == answers[0]["topics"] for answer in answers)
        in_full = setup.ask(version=12, include_topic_authorized_operations=True)["topics"][0]
        assert in_full | {"topic_authorized_operations": -(2**31)} == answers[0]["topics"][0]
        setup.publish(image(2, leader=2))
        assert leader_of(setup.ask()) == 2
        setup.publish(image(3, leader=2, fenced=frozenset({1})))
        assert setup.ask()["topics"][0]["partitions"][0]["offline_replicas"] == [1]
        assert len(encoded) == 3

    run(main())


def test_clients_share_the_encoding_of_a_wide_topic(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        setup = Setup()
        first = image(2, leader=1)
        events = first.topics["events"]
        wide = msgspec.structs.replace(
            events, partitions=dict.fromkeys(range(1000), events.partitions[0])
        )
        setup.publish(msgspec.structs.replace(first, topics=PersistentMap({"events": wide})))
        described = []
        right = metadata._partition
        monkeypatch.setattr(
            metadata, "_partition", lambda *arguments: described.append(1) or right(*arguments)
        )
        leaving, *staying = [asyncio.ensure_future(setup.ask(topics=None)) for _ in range(3)]
        await asyncio.sleep(0)
        assert len(described) < 1000
        leaving.cancel()
        for answer in await asyncio.gather(*staying):
            indexes = [each["partition_index"] for each in answer["topics"][0]["partitions"]]
            assert indexes == list(range(1000))
        assert len(described) == 1000

    run(main())


def test_all_topics_are_described_in_slices_from_one_image(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        setup = Setup()
        first = image(2, leader=1)
        topics = {
            f"t{number:04}": msgspec.structs.replace(first.topics["events"], name=f"t{number:04}")
            for number in range(1000)
        }
        setup.publish(msgspec.structs.replace(first, topics=PersistentMap(topics)))
        described = [0]
        right = metadata._topic

        def count(*arguments: Any) -> Any:
            described[-1] += 1
            return right(*arguments)

        monkeypatch.setattr(metadata, "_topic", count)
        asking = asyncio.ensure_future(setup.ask(topics=None))
        while not asking.done():
            await asyncio.sleep(0)
            described.append(0)
            if len(described) == 3:
                setup.publish(image(3, leader=3))
        assert [topic["name"] for topic in (await asking)["topics"]] == sorted(topics)
        assert sum(described) == 1000
        assert max(described) <= STEPS_PER_REQUEST_SLICE_MAX

    run(main())


@pytest.mark.parametrize(
    ("fenced", "is_cut_off", "named"), [(1, False, {2}), (2, False, {1, 3}), (1, True, {2, 3})]
)
def test_a_broker_that_can_forward_names_itself_as_the_controller(
    fenced: int, is_cut_off: bool, named: set[int]
) -> None:
    async def main() -> None:
        setup = Setup()
        setup.is_cut_off = is_cut_off
        setup.publish(image(2, leader=3, fenced=frozenset({fenced})))
        assert {setup.ask()["controller_id"] for _ in range(50)} == named

    run(main())
