"""A regular scrub ends, although the cleaner replaces segments. Under the virtual clock."""

from __future__ import annotations

import asyncio

from tests.simulation.cluster.archive.scenes import TOPIC, Scene, on_stage
from tests.simulation.test_readers_after_damage import LOCAL

SETTINGS = {
    "archive.exclude.topics": TOPIC,
    "log.cleaner.backoff.ms": 100,
    "log.scrub.interval.ms": 1000,
    "log.scrub.bytes.per.second": 32 * 1024,
}
COMPACTED = {"cleanup_policy": "compact", "min_cleanable_dirty_ratio": 0}
KEY_COUNT = 100  # A scrub needs eight seconds for their batches, and one for their bytes.


@on_stage(**SETTINGS)
async def test_a_scrub_passes_a_segment_that_is_replaced_again_and_again(scene: Scene) -> None:
    await scene.create(1, partitions=2, **LOCAL | COMPACTED)
    for number in range(KEY_COUNT):
        await scene.write(1, key=b"%d" % number)
    last_log = scene.log(partition=1)
    inspect = last_log.inspect
    reached_count = 0

    async def count_and_inspect(*arguments, **options):
        nonlocal reached_count
        reached_count += 1
        return await inspect(*arguments, **options)

    last_log.inspect = count_and_inspect
    for number in range(30):
        await scene.write(1, key=b"%d" % number)
        scene.log().roll()
        await asyncio.sleep(3)
        if reached_count >= 2:
            return
    raise AssertionError("the scrub does not reach the next partition")
