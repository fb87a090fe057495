"""What a cluster says about its archive, and shows before it gives something up.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
import random
from unittest import mock

import pytest
from msgspec.structs import replace

from raftlog.base.protocol.archive_questions import NOW, OWNER, TAKE_LOSSES, ArchiveAnswer
from raftlog.node.core.archive.owners import Link, Token, may_take_back, refusal
from raftlog.node.storage.archive.archived_cluster import add_link, take_over
from raftlog.ops.doctor.checks.archive import check_archive
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.memory_store import MemoryStore, StoreFault
from tests.simulation.cluster import transactional
from tests.simulation.cluster.archive.scenes import TOPIC, Scene, on_stage
from tests.simulation.test_archive_figure import facts, figure_ms, until_archived
from tests.simulation.test_archive_histories import BOTH_KINDS, SETTLED_S, run_from, saved


async def answer(scene: Scene, question: str) -> ArchiveAnswer:
    while (found := await scene.archive_manager().requests.answer(question)).is_pending:
        pass
    return found


@BOTH_KINDS
@on_stage()
async def test_older_directories_name_the_restore_and_what_a_take_gives_up(
    scene: Scene, configs: dict[str, object]
) -> None:
    await scene.create(**configs)
    await scene.write(4)
    assert await answer(scene, OWNER) == await answer(scene, TAKE_LOSSES) == ArchiveAnswer()
    snapshot = await saved(scene)
    await scene.start(1)
    await scene.write(5)
    await saved(scene)
    await run_from(scene, snapshot, count=0)
    objects = dict(scene.store.objects)
    advice = (await answer(scene, OWNER)).error
    assert 0 < advice.index("`raftlog restore`") < advice.index("archive.claim=take")
    summary, *details = (await answer(scene, TAKE_LOSSES)).lines
    assert "only the other copy" in summary
    assert [line.partition(" (")[0] for line in details] == ["events-0: the offsets 4 to 8"]
    assert scene.store.objects == objects


@on_stage()
async def test_the_segments_that_the_store_lacks_are_shown_before_a_take(scene: Scene) -> None:
    await scene.create()
    await scene.write(7)
    await scene.until_remote()
    del scene.store.objects[scene.keys(".log")[0]]
    (line,) = (await answer(scene, TAKE_LOSSES)).lines
    assert line.startswith("events-0: 1 segment between the offsets 0 and ")


@on_stage()
async def test_a_question_is_pending_while_the_store_hangs(scene: Scene) -> None:
    await scene.create()
    await until_archived(scene)
    scene.store.set_fault(StoreFault.HANGS)
    assert (await scene.archive_manager().requests.answer(OWNER)).is_pending
    scene.store.set_fault(StoreFault.DOWN)
    assert "is down" in (await answer(scene, OWNER)).error


def test_each_restored_cluster_may_take_the_archive_back_until_one_has_run() -> None:
    async def main() -> None:
        store = MemoryStore().client()
        rng = random.Random(1)
        first = Link(number=0, generation=1, chance="0", cluster_id="old", written_ms=0)
        await add_link(store, first)
        tokens: dict[str, list[Token]] = {"old": [first.token]}

        async def restore(name: str) -> Link:
            link = await take_over(store, cluster_id=name, now_ms=0, random=rng)
            tokens[name] = [link.token]
            return link

        def may_return(owner: Link) -> set[str]:
            return {name for name in tokens if may_take_back(owner, tokens[name], name)}

        for name in ("new", "look", "last"):
            owner = await restore(name)
        assert may_return(owner) == {"old", "new", "look"}
        assert "archive.claim=take" in refusal(owner, tokens["new"], "new")
        renewed = replace(owner, number=owner.number + 1, returns_to=None)
        await add_link(store, renewed)
        tokens["last"].append(renewed.token)
        assert may_return(renewed) == set()
        assert may_return(await restore("later")) == {"last"}

    virtual_time.run(main())


@on_stage(archive_interval_ms=30_000)
async def test_records_are_uploaded_when_their_long_transaction_ends(scene: Scene) -> None:
    async def write_slowly() -> bool:
        await producer.write(TOPIC, 0, [(b"key", b"tea")])
        await asyncio.sleep(45)
        return True

    await scene.create(retention_ms=-1, local_retention_bytes=-2)
    await scene.write(1)
    await until_archived(scene)
    producer = scene.transactional("import")
    with mock.patch.object(transactional.TransactionalProducer, "timeout_ms", 60_000):
        assert await producer.transact(write_slowly) == "ok"
    for _ in range(40):  # The next look at the partition comes within two seconds.
        assert not any("store" in each.meaning.split() for each in check_archive(facts(scene)))
        await asyncio.sleep(0.1)
    assert figure_ms(scene) == 0


@pytest.mark.parametrize(
    "configs",
    [{"remote_storage_enable": "false"}, {}, {"remote_copy_lag_ms": 600_000}],
    ids=["backed up", "tiered", "delayed"],
)
@on_stage(archive_interval_ms=300_000)
async def test_an_order_archives_what_waits_and_nothing_later(
    scene: Scene, configs: dict[str, object]
) -> None:
    await scene.create(retention_ms=-1, local_retention_bytes=-2, **configs)
    await asyncio.sleep(SETTLED_S)
    await scene.write(1)
    await asyncio.sleep(SETTLED_S)
    assert figure_ms(scene) > 0
    scene.archive_manager().requests.obey(NOW)
    await asyncio.sleep(SETTLED_S)
    assert figure_ms(scene) == 0
    await scene.write(1)
    await asyncio.sleep(SETTLED_S)
    assert figure_ms(scene) > 0
