"""The router slices large requests and replies, and leaves small ones as they are."""

from __future__ import annotations

import asyncio
from collections import Counter
from types import SimpleNamespace

import pytest
from asking import ask

from raftlog.base.errors import ErrorCode, InvalidRequest
from raftlog.base.protocol import messages
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import API_VERSIONS, ApiKey
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.protocol.schemas import ITEMS_PER_REQUEST_MAX, MessageSchema
from raftlog.base.slices import STEPS_PER_REQUEST_SLICE_MAX, gather_paced
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.authorization.items import Items
from raftlog.node.server.authorization.needs import guarded, rule_of
from raftlog.node.server.dispatch.burst_limiter import REQUESTS_PER_TURN_MAX
from raftlog.node.server.dispatch.router import Router
from raftlog.testing.simulation.virtual_time import run

API = ApiKey.OFFSET_FOR_LEADER_EPOCH
# A step of the codec has up to 16 items.
ITEMS_PER_TURN_MAX = 20 * STEPS_PER_REQUEST_SLICE_MAX


def request_of(topic_count, partition_count):
    partitions = [{"partition": index} for index in range(partition_count)]
    return {"topics": [{"topic": f"t{n}", "partitions": partitions} for n in range(topic_count)]}


def echo(context, request):
    """A handler that does not know of slices."""
    return {
        "topics": [
            {"topic": topic.topic, "partitions": [{"partition": 0} for _ in topic.partitions]}
            for topic in request.topics
        ]
    }


def dispatched(router, api, fields):
    version = API_VERSIONS[api][1]
    connection = SimpleNamespace(peer="127.0.0.1:9", take_frames=lambda: None)
    context = RequestContext(connection, api, version, 1, "me", "PLAINTEXT")
    body = messages.encode_request_body(api, version, fields)
    return context, router.dispatch(context, memoryview(body))


def counting(calls, function):
    def counted(*arguments, **options):
        calls[asyncio.get_running_loop().turn_count] += 1
        return function(*arguments, **options)

    return counted


@pytest.mark.parametrize(("topic_count", "partition_count"), [(1, 5000), (1000, 5)])
def test_a_large_request_is_decoded_authorized_and_encoded_in_slices(
    topic_count, partition_count, monkeypatch
):
    async def main():
        structures = Counter()
        decisions = Counter()
        access = SimpleNamespace(allows=counting(decisions, lambda *asked: asked[-1] != "t1"))
        needs = Items(Operation.DESCRIBE, ResourceType.TOPIC, "topics", "topic")
        router = Router({API: guarded(echo, rule_of(needs), access)}, {}, API_VERSIONS)
        context, pending = dispatched(router, API, request_of(topic_count, partition_count))
        with monkeypatch.context() as patch:
            for name in ("read_fields", "write_fields"):
                patch.setattr(
                    MessageSchema, name, counting(structures, getattr(MessageSchema, name))
                )
            frame = b"".join(await pending)

        assert context.holds_connection
        assert structures.total() >= 10_000
        assert max(structures.values()) <= ITEMS_PER_TURN_MAX
        assert max(decisions.values()) <= STEPS_PER_REQUEST_SLICE_MAX
        _, response = messages.decode_response(API, context.api_version, frame)
        codes = {
            topic.topic: [each.error_code for each in topic.partitions] for topic in response.topics
        }
        denied = ErrorCode.topic_authorization_failed
        assert codes == {
            f"t{number}": [denied if number == 1 else ErrorCode.none] * partition_count
            for number in range(topic_count)
        }

    run(main())


def test_a_small_request_is_authorized_and_answered_at_once():
    async def main():
        access = SimpleNamespace(allows=lambda *asked: True)
        needs = Items(Operation.DESCRIBE, ResourceType.TOPIC, "topics", "topic")
        router = Router({API: guarded(echo, rule_of(needs), access)}, {}, API_VERSIONS)
        context, response = dispatched(router, API, request_of(30, 5))
        assert isinstance(response, list)
        assert not context.holds_connection

    run(main())


def test_the_items_of_a_generator_are_computed_in_slices():
    async def main():
        calls = Counter()
        describe = counting(calls, lambda index: {"partition": index})

        def handler(context, request):
            return {"topics": [{"topic": "t", "partitions": map(describe, range(1000))}]}

        response = await ask(Router({API: handler}, {}, API_VERSIONS), API, 4, {})
        assert [each.partition for each in response.topics[0].partitions] == list(range(1000))
        assert max(calls.values()) <= STEPS_PER_REQUEST_SLICE_MAX + 1  # The first step is free.

    run(main())


def test_an_error_in_a_later_slice_refuses_the_whole_request():
    def partitions():
        yield from [{"partition": 0}] * 1000
        raise InvalidRequest("too late")

    async def main():
        reply = {"topics": [{"topic": "t", "partitions": partitions()}]}
        router = Router({API: lambda context, request: reply}, {}, API_VERSIONS)
        (topic,) = (await ask(router, API, 4, request_of(1, 2))).topics
        assert [each.error_code for each in topic.partitions] == [ErrorCode.invalid_request] * 2

    run(main())


def test_the_limit_of_items_holds_across_slices():
    async def main():
        router = Router({ApiKey.DESCRIBE_PRODUCERS: echo}, {}, API_VERSIONS)
        topic = {"name": "t", "partition_indexes": [0] * (ITEMS_PER_REQUEST_MAX // 4)}
        _, pending = dispatched(router, ApiKey.DESCRIBE_PRODUCERS, {"topics": [topic] * 4})
        with pytest.raises(MalformedFrame, match=f"more than {ITEMS_PER_REQUEST_MAX} items"):
            await pending

    run(main())


def test_a_large_request_still_holds_its_connection_after_it_has_waited_in_a_burst():
    async def main():
        api = ApiKey.FIND_COORDINATOR
        router = Router({api: lambda context, request: {}}, {}, API_VERSIONS)
        for _ in range(REQUESTS_PER_TURN_MAX):
            dispatched(router, api, {})
        context, pending = dispatched(router, api, {"coordinator_keys": ["group"] * 2000})
        await pending
        assert context.holds_connection

    run(main())


def test_many_tasks_start_over_several_turns_and_end_with_the_first_error():
    async def main():
        started = []

        async def work(number):
            started.append(number)
            if number == 200:
                raise InvalidRequest("refused")
            if number > 200:
                await asyncio.Future()
            return number

        gathering = asyncio.ensure_future(gather_paced(map(work, range(200))))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert 0 < len(started) < 50
        assert await gathering == list(range(200))

        with pytest.raises(InvalidRequest):
            await gather_paced(map(work, range(300)))
        await asyncio.sleep(0)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    run(main())
