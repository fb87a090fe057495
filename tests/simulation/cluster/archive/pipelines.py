"""Pipelines of two stages run on a cluster that is lost at a random time.

They finish on the restored one: each input must have its output.

Meanwhile a broker restarts, the clocks differ, and the uploads of some topics hang, so that the
partitions of the archive have different ages.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

from raftlog.base.protocol.messages import ApiKey
from raftlog.ops.restore.topics import Selection
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.cluster import SimulatedCluster
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.plans import SETTINGS
from tests.simulation.cluster.archive.programs import COPIED, TIERED, Program
from tests.simulation.cluster.archive.restored import Restored, restore
from tests.simulation.cluster.archive.scenes import Scene
from tests.simulation.cluster.clients import LATEST

FEED_S: Final = 0.25
WARM_S: Final = 4.0
FINISH_S_MAX: Final = 120


class Stage(NamedTuple):
    source: str
    target: str
    is_transactional: bool
    purges: bool

    @property
    def group(self) -> str:
        return f"of-{self.source}"


class Pipeline(NamedTuple):
    name: str
    is_transactional: bool
    purges: bool  # The second stage deletes what it has read, as Kafka Streams does.

    @property
    def topics(self) -> list[str]:
        return [f"{self.name}-{place}" for place in ("in", "mid", "out")]

    @property
    def stages(self) -> list[Stage]:
        first, middle, last = self.topics
        return [
            Stage(first, middle, self.is_transactional, False),
            Stage(middle, last, self.is_transactional, self.purges),
        ]


PIPELINES: Final = (
    Pipeline("plain", False, False),
    Pipeline("exact", True, False),
    Pipeline("purged", True, True),
)


def simulate(seed: int) -> list[str]:
    """Return the problems of one run."""
    return virtual_time.run(_run(seed))


async def _run(seed: int) -> list[str]:
    rng = random.Random(f"pipelines {seed}")
    cluster = SimulatedCluster(nodes=3, voters=1, seed=seed, settings=SETTINGS)
    for node_id in cluster.node_ids:
        cluster.clocks[node_id].skew_ms = rng.randint(0, 20_000)
    scene = Scene(cluster)  # type: ignore[arg-type]
    await scene.start(*cluster.node_ids)
    for topic in (topic for pipeline in PIPELINES for topic in pipeline.topics):
        await Program(scene).create(topic, rng.choice((TIERED, COPIED)))
    async with asyncio.TaskGroup() as tasks:
        programs = [tasks.create_task(_feed(scene, pipeline)) for pipeline in PIPELINES]
        stages = (stage for pipeline in PIPELINES for stage in pipeline.stages)
        programs += (
            tasks.create_task(_process(scene, stage, is_old=rng.random() < 0.5)) for stage in stages
        )
        await _disturb(scene, rng)
        for program in programs:
            program.cancel()
    epochs = {
        name: topic.partitions[0].leader_epoch for name, topic in cluster.newest.topics.items()
    }
    await asyncio.gather(*map(cluster.kill, cluster.running))
    problems = []
    selections = {
        "--keep-later": Selection(),
        "a plain restore": Selection(cuts=True),
        "--at latest": Selection(at="latest"),
    }
    for how, selection in selections.items():
        restored = await restore(cluster.store, selection)
        problems += [
            f"{how}: {problem}"
            async for problem in _check(restored, epochs, is_exact=how != "--keep-later")
        ]
        await restored.scene.cluster.kill(1)
    return problems


async def _disturb(scene: Scene, rng: random.Random) -> None:
    cluster = scene.cluster
    await asyncio.sleep(WARM_S + rng.uniform(0, 3))
    if rng.random() < 0.5:
        node_id = rng.choice(cluster.node_ids[1:])
        await cluster.kill(node_id)
        await asyncio.sleep(rng.uniform(0, 2))
        cluster.start(node_id)
        await asyncio.sleep(rng.uniform(0, 6))
    if rng.random() < 0.7:
        place = rng.choice(("-mid-", "-out-", "-out-"))
        cluster.store.set_fault(StoreFault.HANGS, only=lambda _, key: place in key)
    await asyncio.sleep(rng.uniform(0, 5))


async def _feed(scene: Scene, pipeline: Pipeline) -> None:
    program = Program(scene)
    while True:
        await program.write(pipeline.topics[0], [(None, b"%d" % scene.recorder.next_value())])
        await asyncio.sleep(FEED_S)


async def _process(
    scene: Scene, stage: Stage, *, is_old: bool = False, finishes: bool = False
) -> None:
    """Mirror records, commit, and then perhaps purge.

    With `finishes`, return at the end of the source.
    """
    program = Program(scene)
    producer = scene.transactional(stage.group, is_old=is_old)
    position = None
    while True:
        if position is None:
            if stage.is_transactional and not await producer.begin_anew():
                continue
            position = max(0, await program.committed(stage.group, stage.source))
        if finishes and position >= await program.offset(stage.source, LATEST):
            return
        seen, position = await program.poll(stage.source, position)
        if not seen:
            continue
        pairs = [(None, record.value) for record in seen]

        async def work(pairs: list[tuple[None, bytes]] = pairs, offset: int = position) -> bool:
            await producer.write(stage.target, 0, pairs)
            await producer.send_offsets(stage.group, {(stage.source, 0): offset})
            return True

        if not stage.is_transactional:
            await program.write(stage.target, pairs)
            await program.commit(stage.group, stage.source, position)
        elif await producer.transact(work) != "ok":
            position = None
        elif stage.purges:
            await program.purge(stage.source, position)


async def _check(
    restored: Restored, epochs: dict[str, int], *, is_exact: bool
) -> AsyncIterator[str]:
    scene, findings = restored
    program = Program(scene)
    for loss in findings.losses:
        yield loss
    if findings.moment_ms is None:
        yield "the archive has no restore point"
    ends = {each.topic: each.end for each in findings.partitions}
    for pipeline in PIPELINES:
        async with asyncio.timeout(FINISH_S_MAX):
            for stage in pipeline.stages:
                await _process(scene, stage, finishes=True)
        first, _, last = pipeline.topics
        inputs = Counter(record.value for record in await program.read_all(first))
        outputs = Counter(record.value for record in await program.read_all(last))
        if not inputs:
            yield f"{first} is empty"
        if skipped := inputs.keys() - outputs.keys():
            yield f"{len(skipped)} of {len(inputs)} inputs of {first} have no output"
        if is_exact and pipeline.is_transactional and outputs != inputs:
            yield f"{last} has {(outputs - inputs).total()} records too many"
        if (revealed := await _end_of_epoch(program, last, epochs[last])) != ends[last]:
            yield (
                f"the leader epoch of {last} ends at {revealed}, "
                f"so its readers do not notice the cut at {ends[last]}"
            )


async def _end_of_epoch(program: Program, topic: str, epoch: int) -> int:
    partitions = [{"partition": 0, "current_leader_epoch": -1, "leader_epoch": epoch}]
    fields = {"replica_id": -1, "topics": [{"topic": topic, "partitions": partitions}]}
    answer = await program.ask(
        await program.leader_port(topic, 0), ApiKey.OFFSET_FOR_LEADER_EPOCH, fields, version=4
    )
    return answer.topics[0].partitions[0].end_offset
