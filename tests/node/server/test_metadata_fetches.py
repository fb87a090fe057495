"""With many observers, the active controller gathers commits before it answers their fetches.

The clock is virtual.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from raftlog.base.config.node import Settings
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import METADATA_TOPIC_ID
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import decode_response, encode_request_body
from raftlog.node.server.apis.quorum import MetadataLogHandlers
from raftlog.testing.simulation import virtual_time

VERSION = 13


class Leader:
    """A quorum whose log has one byte for each record, and the handlers that serve it."""

    def __init__(self) -> None:
        self.leadership = SimpleNamespace(leader_id=1, epoch=5)
        self.high_watermark = 1
        self.log_start_offset = 0
        self.voters: dict[int, Any] = {}
        self.read_count = 0
        clock: Any = SimpleNamespace(wall_ms=lambda: 0)
        self.handlers = MetadataLogHandlers(
            Settings(node_id=1, controller_quorum_voters=("1@h:1",)),
            quorum=self,
            cluster_id="c",
            clock=clock,
        )

    def latest_snapshot(self) -> None:
        return None

    def read(self, offset: int, *, size_bytes_max: int) -> bytes:
        self.read_count += 1
        return bytes(self.high_watermark - offset)

    async def committed_beyond(self, offset: int, *, timeout_ms: int) -> None:
        await asyncio.sleep(timeout_ms / 1000)

    async def fetch(
        self, node_id: int = 100, *, offset: int = 0, epoch: int = 5, **changes: int
    ) -> tuple[int, int, int]:
        """Return the time until the response in ms, its error, and the number of its records."""
        asked = {
            "partition": 0,
            "current_leader_epoch": epoch,
            "fetch_offset": offset,
            "last_fetched_epoch": -1,
            "partition_max_bytes": 99,
        }
        topics = [{"topic_id": METADATA_TOPIC_ID, "partitions": [asked]}]
        body = encode_request_body(
            ApiKey.FETCH,
            VERSION,
            {"replica_id": node_id, "max_wait": 500, "min_bytes": 1, "topics": topics, **changes},
        )
        began_s = asyncio.get_running_loop().time()
        response = await self.handlers.fetch(
            SimpleNamespace(api_version=VERSION, correlation_id=1), memoryview(body)
        )
        answer = (
            decode_response(ApiKey.FETCH, VERSION, b"".join(response))[1].responses[0].partitions[0]
        )
        return (
            round(1000 * (asyncio.get_running_loop().time() - began_s)),
            answer.error_code,
            len(answer.records or b""),
        )


async def leader_of(observers: int) -> Leader:
    leader = Leader()
    for number in range(observers):
        await leader.fetch(100 + number)
    return leader


@pytest.mark.parametrize(
    ("observers", "request_has", "answer"),
    [
        pytest.param(31, {}, (0, ErrorCode.none, 1), id="few-observers"),
        pytest.param(32, {}, (16, ErrorCode.none, 1), id="enough-observers"),
        pytest.param(100, {}, (50, ErrorCode.none, 1), id="many-observers"),
        pytest.param(32, {"max_wait": 5}, (5, ErrorCode.none, 1), id="short-max-wait"),
        pytest.param(32, {"offset": 1}, (500, ErrorCode.none, 0), id="nothing-new"),
        pytest.param(32, {"min_bytes": 0}, (0, ErrorCode.none, 1), id="no-min-bytes"),
        pytest.param(32, {"epoch": 4}, (0, ErrorCode.fenced_leader_epoch, 0), id="fenced"),
    ],
)
def test_only_fetches_in_a_burst_wait_and_no_longer_than_they_allow(
    observers: int, request_has: dict[str, int], answer: tuple[int, ...]
) -> None:
    async def main() -> None:
        assert await (await leader_of(observers)).fetch(**request_has) == answer

    virtual_time.run(main())


def test_several_commits_cost_one_response_for_each_observer_and_one_read() -> None:
    async def main() -> None:
        leader = await leader_of(32)
        leader.read_count = 0
        fetches = asyncio.gather(*(leader.fetch(100 + number, offset=1) for number in range(32)))
        for _ in range(3):
            await asyncio.sleep(0.004)
            leader.high_watermark += 1
        assert (set(await fetches), leader.read_count) == ({(16, ErrorCode.none, 3)}, 1)

    virtual_time.run(main())


def test_the_end_of_the_leadership_ends_the_wait() -> None:
    async def main() -> None:
        leader = await leader_of(32)
        fetch = asyncio.ensure_future(leader.fetch())
        await asyncio.sleep(0.003)
        leader.leadership.leader_id = 2
        leader.handlers.leadership_changed()
        assert await fetch == (3, ErrorCode.not_leader_or_follower, 0)

    virtual_time.run(main())
