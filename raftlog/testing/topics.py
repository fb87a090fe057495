"""Creates topics without a client, also while some nodes are down or unreachable."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

from raftlog.base.errors import ErrorCode, RequestTimedOut, error_for
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.server.node import Node
from raftlog.testing.transcripts.recording import Recorder

CREATE_TIMEOUT_MS: Final = 90_000
PAUSE_MS: Final = 5


async def create_topic(
    topic: Mapping[str, Any], reachable_nodes: Callable[[], Sequence[Node]], recorder: Recorder
) -> None:
    """Create a topic, and wait until all reachable nodes know it.

    `topic` has the fields of a topic in a CreateTopics request. Raises ApiError.
    """
    name = topic["name"]
    is_new = not any(name in node.image.topics for node in reachable_nodes())
    request = {"topics": [topic], "timeout": CREATE_TIMEOUT_MS, "validate_only": False}
    while True:
        node = reachable_nodes()[0]
        assert node.broker is not None
        try:
            response = await node.broker.channel.request(
                ApiKey.CREATE_TOPICS, request, timeout_ms=CREATE_TIMEOUT_MS
            )
        except RequestTimedOut:
            if node in reachable_nodes():
                raise
            continue  # The node has failed meanwhile.
        result = response.topics[0]
        if result.error_code != ErrorCode.not_controller:  # The controller can change at any time.
            break
        await asyncio.sleep(PAUSE_MS / 1000)
    recorder.add_own(ApiKey.CREATE_TOPICS, request, {"topics": [result]})
    # The broker repeats a request whose response was lost, so the topic may exist by now.
    if result.error_code and not (is_new and result.error_code == ErrorCode.topic_already_exists):
        raise error_for(result.error_code, result.error_message)
    await asyncio.gather(
        *(_unless_failed(node, _until_created(node, name)) for node in reachable_nodes())
    )


async def _until_created(node: Node, topic: str) -> None:
    """Wait until a node knows a topic and has its replicas."""
    await node.metadata.wait_for(lambda image: topic in image.topics, timeout_ms=CREATE_TIMEOUT_MS)
    if node.broker is not None:
        await node.broker.replicas.wait_until_created()


async def _unless_failed(node: Node, work: Coroutine[Any, Any, None]) -> None:
    """Wait for `work`, or until the node has failed."""
    task = asyncio.ensure_future(work)
    await asyncio.wait((task, node.failed), return_when=asyncio.FIRST_COMPLETED)
    if task.done():
        await task
    task.cancel()
