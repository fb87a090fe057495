"""One missing or damaged object costs only what it held. Under the virtual clock.

These are the kinds that only an archive with a past has. `test_restore_points.py` tests the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from unittest import mock

import pytest

from raftlog.node.broker.archive import snapshots
from raftlog.node.core.archive.catalog import SNAPSHOT_KEY
from raftlog.node.core.archive.objects import INDEXES, LOG, MANIFEST, key_of
from raftlog.node.core.archive.takes import TAKES
from raftlog.ops.restore.topics import Selection
from raftlog.testing.simulation.memory_store import MemoryStore
from tests.simulation.cluster.archive.programs import Program
from tests.simulation.cluster.archive.restored import restore
from tests.simulation.cluster.archive.scenes import TOPIC, Scene, on_stage
from tests.simulation.test_archive_histories import BOTH_KINDS, SETTLED_S, run_from, saved, take
from tests.simulation.test_merged_segments import SLOW, merged_of, remote_of, trickle, until_tidy

pytestmark = pytest.mark.failover

MERGED = range(1, 6)  # The merged segment has these offsets.


def spoiled(objects: dict[str, bytes], key: str) -> Iterator[dict[str, bytes]]:
    """Yield an archive without an object, with half of it, and with one wrong bit in it."""
    content = objects[key]
    place = len(content) * 3 // 4
    yield {other: objects[other] for other in objects if other != key}
    yield objects | {key: content[: len(content) // 2]}
    yield objects | {key: content[:place] + bytes([content[place] ^ 1]) + content[place + 1 :]}


async def restore_and_read(objects: dict[str, bytes]) -> tuple[list[tuple[int, bytes | None]], str]:
    """Return what a consumer gets from a restored cluster, and the losses that the report names."""
    store = MemoryStore()
    store.objects = objects
    restored, findings = await restore(store, Selection(verifies=True))
    records = await Program(restored).read_all(TOPIC)
    await restored.cluster.kill(1)
    return [(record.offset, record.value) for record in records], str(findings.losses or "")


@BOTH_KINDS
@on_stage()
async def test_a_lost_take_is_named_and_costs_only_the_choice_between_the_clones(
    scene: Scene, configs: dict[str, object]
) -> None:
    await scene.create(**configs)
    await scene.write(4)
    older = await saved(scene)
    await scene.start(1)
    await scene.write(5)
    _, of_other_clone = await saved(scene)
    await run_from(scene, older, count=2)
    await take(scene)
    await scene.cluster.kill(1)
    (key,) = [key for key in scene.store.objects if key.startswith(TAKES)]
    for objects in spoiled(scene.store.objects, key):
        records, losses = await restore_and_read(objects)
        assert [offset for offset, _ in records] == [offset for offset, _ in scene.written]
        assert set(records) <= {*scene.written, *of_other_clone}
        assert key in losses


@on_stage()
async def test_a_lost_snapshot_of_the_catalog_costs_nothing(scene: Scene) -> None:
    with mock.patch.object(snapshots, "RECORDS_MIN", 1):
        await scene.create()
        await scene.write(12)
        await scene.until_remote()
        await asyncio.sleep(SETTLED_S)
        await scene.cluster.kill(1)
        for objects in spoiled(scene.store.objects, SNAPSHOT_KEY):
            assert await restore_and_read(objects) == (scene.written, "")


@pytest.mark.parametrize("suffix", [LOG, INDEXES, MANIFEST])
@pytest.mark.parametrize("has_sources", [True, False], ids=["with sources", "without sources"])
@on_stage()
async def test_a_lost_object_of_a_merged_segment_costs_only_what_it_held(
    scene: Scene, suffix: str, has_sources: bool
) -> None:
    await scene.create(**SLOW)
    await trickle(scene, 7)
    await scene.until(lambda: merged_of(scene))
    if not has_sources:
        await until_tidy(scene, [(0, 1), (MERGED.start, MERGED.stop), (6, 7)])
    (merged,) = merged_of(scene)
    key = key_of(remote_of(scene).name, merged) + suffix
    await scene.cluster.kill(1)
    # Each batch has one record. Half of the object lacks three, and the wrong bit is in one.
    held = [MERGED, [3, 4, 5], [4]] if suffix == LOG and not has_sources else [[], [], []]
    for objects, lost in zip(spoiled(scene.store.objects, key), held, strict=True):
        records, losses = await restore_and_read(objects)
        assert records == [(offset, value) for offset, value in scene.written if offset not in lost]
        assert bool(losses) == bool(lost)
