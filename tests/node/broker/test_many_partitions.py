"""Requests and changes of the metadata that concern more partitions than fit into one slice."""

from __future__ import annotations

import asyncio
import uuid

import pytest
from replica_harness import PATIENT, TOPIC_ID, batch, brokers, one_broker, target, values_of

from raftlog.base.errors import ErrorCode, UnknownTopicOrPartition
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import decode_response, encode_request, encode_request_body
from raftlog.base.slices import Slice
from raftlog.node.broker.replication import roles
from raftlog.node.broker.replication.leader import fetch_service
from raftlog.node.core.metadata import records as r
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.answers import awaited
from raftlog.node.server.apis import fetch, fetch_responses, produce, produce_fast_path

COUNT = 12


class Connection:
    last_fetched = None
    read_positions = None
    notices = 0
    sends_files = False
    is_encrypted = False
    account = None


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(fetch_service, "PARTITIONS_PER_FETCH_MAX", 4)
    monkeypatch.setattr(fetch_service, "TARGETS_PER_STEP", 2)
    monkeypatch.setattr(roles, "ROLES_PER_SLICE_MAX", 2)
    monkeypatch.setattr(roles, "RECONFIGURED_PER_SLICE_MAX", 2)
    monkeypatch.setattr(Slice, "is_over", lambda self, **_: True)


async def create_topic(controller, broker, name="t", topic_id=TOPIC_ID):
    controller.create_topic(name, *[(1,)] * COUNT, topic_id=topic_id)
    await broker.manager.wait_until_created()


def write(broker, index, value):
    broker.manager.append(TopicPartition("t", index), batch(value), acks=1, timeout_ms=0)


@pytest.mark.parametrize("turns", range(12))
def test_a_large_fetch_gets_a_record_whenever_it_arrives(turns, tmp_path):
    async def main():
        async with one_broker(tmp_path) as (controller, broker):
            await create_topic(controller, broker)
            pending = broker.manager.read(PATIENT, [target(0, index=i) for i in range(COUNT)])
            for _ in range(turns):
                await asyncio.sleep(0)
            assert not pending.done()
            write(broker, 0, "a")
            for _ in range(100):  # Long before the end of its wait.
                await asyncio.sleep(0)
            values = [values_of(each.records) for each in pending.result()]
            assert values == [["a"]] + [[]] * (COUNT - 1)

    asyncio.run(main())


@pytest.mark.parametrize("version", [4, 11, 12, 18])
def test_a_fetch_in_slices_has_the_same_response(version, tmp_path, monkeypatch):
    async def main():
        async with brokers(tmp_path, 1) as (controller, (broker,)):
            await create_topic(controller, broker)
            for index in range(0, COUNT, 3):
                write(broker, index, "x" * 500 * index)
            # The last partition does not exist.
            asked = [{"partition": i, "partition_max_bytes": 10_000} for i in range(COUNT + 1)]
            topics = [
                {"topic": "t", "topic_id": TOPIC_ID, "partitions": asked},
                {"topic": "other", "topic_id": uuid.UUID(int=77), "partitions": asked[:1]},
            ]
            body = encode_request_body(ApiKey.FETCH, version, {"topics": topics})

            async def response():
                context = RequestContext(Connection(), ApiKey.FETCH, version, 1, "me", "PLAINTEXT")
                return b"".join(await awaited(broker.fetches.fetch(context, memoryview(body))))

            monkeypatch.setattr(fetch_service, "PARTITIONS_PER_FETCH_MAX", 100)
            whole = await response()
            monkeypatch.setattr(fetch_service, "PARTITIONS_PER_FETCH_MAX", 4)
            monkeypatch.setattr(fetch, "SMALL_FETCH_BYTES_MAX", 0)
            monkeypatch.setattr(fetch_responses, "PARTITIONS_PER_STEP", 5)
            monkeypatch.setattr("raftlog.base.protocol.fetch.PARTITIONS_PER_STEP", 3)
            monkeypatch.setattr("raftlog.base.protocol.fetch.TOPICS_PER_STEP", 1)
            assert b"x" * 4500 in whole
            assert await response() == whole

    asyncio.run(main())


@pytest.mark.parametrize("acks", [1, -1])
def test_a_large_produce_request_is_appended_before_the_next_one(acks, tmp_path, monkeypatch):
    monkeypatch.setattr(produce, "BATCHES_AT_ONCE_MAX", 4)
    monkeypatch.setattr(produce_fast_path, "BATCHES_AT_ONCE_MAX", 4)
    monkeypatch.setattr(produce, "BATCHES_PER_STEP", 2)

    def frame(value, indexes):
        data = [{"index": index, "records": batch(value)} for index in indexes]
        topics = [{"name": "t", "partition_data": data}]
        fields = {"acks": acks, "timeout": 60_000, "topic_data": topics}
        content = encode_request(ApiKey.PRODUCE, 9, 1, "me", fields)
        return len(content).to_bytes(4) + content

    async def outcomes(reader):
        content = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        (topic,) = decode_response(ApiKey.PRODUCE, 9, content)[1].responses
        return [
            (each.index, each.error_code, each.base_offset) for each in topic.partition_responses
        ]

    async def main():
        async with brokers(tmp_path, 2) as (controller, (leader, follower)):
            controller.create_topic("t", *[(1, 2)] * COUNT)
            for broker in (leader, follower):
                await broker.manager.wait_until_created()
            reader, writer = await asyncio.open_connection("127.0.0.1", leader.listener.port)
            # The last partition of the first request does not exist.
            writer.write(frame("large", range(COUNT + 1)) + frame("small", [COUNT - 1]))
            unknown = (COUNT, ErrorCode.unknown_topic_or_partition, -1)
            assert await outcomes(reader) == [*((i, 0, 0) for i in range(COUNT)), unknown]
            assert await outcomes(reader) == [(COUNT - 1, 0, 1)]
            writer.close()
            await writer.wait_closed()
            if acks == -1:
                assert follower.values("t", COUNT - 1) == ["large", "small"]

    asyncio.run(main())


def test_a_deleted_topic_is_unknown_at_once_and_retired_in_slices(tmp_path):
    async def main():
        async with one_broker(tmp_path) as (controller, broker):
            await create_topic(controller, broker)
            partitions = list(broker.manager.partitions_of("t").values())
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            with pytest.raises(UnknownTopicOrPartition):
                write(broker, COUNT - 1, "late")
            assert sum(each.leading is None for each in partitions) == roles.ROLES_PER_SLICE_MAX

            await broker.manager.wait_until_created()
            assert all(each.leading is None for each in partitions)
            assert not broker.logs.logs

    asyncio.run(main())


def test_a_new_topic_retires_all_partitions_of_the_deleted_one_with_its_name(tmp_path):
    async def main():
        async with one_broker(tmp_path) as (controller, broker):
            await create_topic(controller, broker)
            write(broker, COUNT - 1, "old")
            partitions = list(broker.manager.partitions_of("t").values())
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            controller.create_topic("t", *[(1,)] * COUNT, topic_id=uuid.UUID(int=4711))
            assert all(each.leading is None for each in partitions)

            await broker.manager.wait_until_created()
            write(broker, COUNT - 1, "new")
            assert broker.values("t", COUNT - 1) == ["new"]

    asyncio.run(main())


def test_all_partitions_get_the_last_of_two_configs(tmp_path):
    async def main():
        async with one_broker(tmp_path) as (controller, broker):
            await create_topic(controller, broker)
            controller.configure("t", "retention.ms", "1000")
            controller.configure("t", "retention.ms", "2000")
            for _ in range(COUNT):
                await asyncio.sleep(0)
            assert {broker.log("t", i).config.retention_ms for i in range(COUNT)} == {2000}

    asyncio.run(main())
