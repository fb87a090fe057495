"""What the controller commits when brokers report broken links."""

from __future__ import annotations

import asyncio

import pytest
from controller_world import World, create_topics, fields, topic

from raftlog.base.protocol.apis import ApiKey
from raftlog.testing.simulation import virtual_time

ROTATED = [(1, 2, 3), (2, 3, 1), (3, 1, 2)]


def outcome(broken, *, assignments=ROTATED, minimum=2, silent=(), silent_ms=3000):
    """Return each partition as `leader:ISR`. The `silent` brokers have just stopped."""

    async def main():
        world = World(broker_session_timeout_ms=2000)
        world.log.elect(world.controllers[1])
        await world.up(1, 2, 3)
        wanted = topic("t", assignments=assignments, configs={"min.insync.replicas": str(minimum)})
        await world.ask(ApiKey.CREATE_TOPICS, create_topics(wanted))
        for number in range(8):
            await asyncio.sleep(0.4)
            for broker in world.brokers.values():
                if number < 4 or broker.node_id not in silent:
                    await world.heartbeat(broker)
        for is_broken in (False, True, True):
            for broker in world.brokers.values():
                links = [
                    fields(target_id=target, silent_ms=silent_ms, is_broken=is_broken)
                    for source, target in broken
                    if source == broker.node_id
                ]
                report = fields(
                    broker_id=broker.node_id,
                    broker_epoch=broker.epoch,
                    links=links,
                    has_outlived_a_cut=False,
                    disks=(),
                    waits=(),
                    probes=(),
                    is_overloaded=False,
                    metadata_offset=-1,
                    leading_count=0,
                )
                world.active.report_links(report)
                await asyncio.sleep(0.01)
        partitions = world.image.topics["t"].partitions.values()
        return " ".join(f"{p.leader}:{''.join(map(str, sorted(p.isr)))}" for p in partitions)

    return virtual_time.run(main())


@pytest.mark.parametrize(
    ("broken", "options", "partitions"),
    [
        pytest.param([(1, 2), (2, 1)], {}, "1:13 3:123 3:123", id="one link"),
        pytest.param([(2, 1), (3, 1)], {}, "3:123 2:123 3:123", id="a closed port"),
        pytest.param([(1, 2), (2, 1)], {"minimum": 3}, "3:123 3:123 3:123", id="the minimum stays"),
        pytest.param([(1, 2), (2, 1)], {"assignments": [(1, 2)]}, "1:12", id="no spare replica"),
        pytest.param([(2, 1), (3, 1)], {"assignments": [(1,)]}, "1:1", id="unreplicated"),
        pytest.param([(2, 1)], {"assignments": [(1, 2)], "minimum": 1}, "2:12", id="never alone"),
        pytest.param(
            [(2, 1), (1, 2)],
            {"assignments": [(1, 2), (2, 1)], "minimum": 1},
            "1:1 2:2",
            id="no successor without the newest records",
        ),
        pytest.param(
            [(2, 1), (3, 1)], {"silent": [2]}, "3:123 2:123 3:123", id="a dying successor"
        ),
        pytest.param([(2, 1)], {"silent": [1]}, "1:123 2:123 3:123", id="a paused process"),
        pytest.param([(2, 1)], {"silent_ms": 1900}, "1:123 2:123 3:123", id="within the session"),
    ],
)
def test_leaders_and_isrs_avoid_broken_links(broken, options, partitions):
    assert outcome(broken, **options) == partitions
