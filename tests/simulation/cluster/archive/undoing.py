"""An operator works on a cluster, and makes mistakes.

Restores to random earlier times are compared with what clients saw then.
"""

from __future__ import annotations

import asyncio
import random
from typing import Final, NamedTuple

from raftlog.ops.restore.topics import Selection
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.cluster import SimulatedCluster
from tests.simulation.cluster.archive.plans import SETTINGS
from tests.simulation.cluster.archive.programs import COMPACTED, COPIED, TIERED, Program
from tests.simulation.cluster.archive.restored import ONE_NODE, restore
from tests.simulation.cluster.archive.scenes import TOPIC_CONFIGS, Scene
from tests.simulation.cluster.clients import EARLIEST, LATEST

TOPICS: Final = {"tiered": TIERED, "copied": COPIED, "table": COMPACTED}
GROUP: Final = "readers"
STEPS: Final = 10
RESTORES: Final = 4
SETTLE_S: Final = 8.0  # For the retention, compaction and a restore point.
HISTORY: Final = {"archive.history.ms": "3600000", "archive.deleted.topics.retention.ms": "0"}


class Held(NamedTuple):
    """What clients see of a topic. A compacted one has its keys instead of its offsets."""

    records: dict[object, bytes | None]
    group_offset: int
    retention_bytes: str | None


def simulate(seed: int) -> list[str]:
    """Return the problems of one run."""
    return virtual_time.run(_run(seed))


async def _run(seed: int) -> list[str]:
    rng = random.Random(f"undoing {seed}")
    cluster = SimulatedCluster(nodes=1, voters=1, seed=seed, settings=SETTINGS | ONE_NODE | HISTORY)
    scene = Scene(cluster)  # type: ignore[arg-type]
    await scene.start(1)
    program = Program(scene)
    for topic, configs in TOPICS.items():
        await program.create(topic, configs)
    history = {}
    for _ in range(STEPS):
        for topic in TOPICS:
            await _write(program, topic, rng)
            await _make_mistake(program, topic, rng)
        await asyncio.sleep(SETTLE_S)
        history[cluster.clocks[1].wall_ms()] = await _held(program)
    await asyncio.sleep(3 * SETTLE_S)  # Whatever would be deleted too early is gone by now.
    await cluster.kill(1)
    problems = []
    for time_ms in rng.sample(sorted(history), RESTORES):
        selection = Selection(at=time_ms, downloads_all=rng.random() < 0.3)
        restored, findings = await restore(cluster.store, selection, read_only=True)
        found = await _held(Program(restored))
        problems += findings.losses
        problems += (
            f"at {time_ms}, {topic} had {held}, not {found[topic]}"
            for topic, held in history[time_ms].items()
            if held != found[topic]
        )
        await restored.cluster.kill(1)
    return problems


async def _write(program: Program, topic: str, rng: random.Random) -> None:
    for _ in range(rng.randint(0, 6)):
        value = (b"%d" % program.recorder.next_value()).ljust(200)
        await program.write(
            topic, [(b"%d" % rng.randrange(5), None if rng.random() < 0.2 else value)]
        )


async def _make_mistake(program: Program, topic: str, rng: random.Random) -> None:
    scene = program.scene
    kind = rng.choice(("purge", "purge", "retention", "delete", "tiering", "none"))
    if kind == "delete":
        await program.delete(topic)
        await program.create(topic, TOPICS[topic])
    elif kind == "purge" and topic != "table":
        await program.purge(
            topic,
            rng.randint(await program.offset(topic, EARLIEST), await program.offset(topic, LATEST)),
        )
    elif kind == "retention" and topic != "table":
        await scene.configure(TOPIC_CONFIGS, topic, retention_bytes=rng.choice((-1, 1000)))
    elif kind == "tiering" and topic != "table":
        await scene.configure(
            TOPIC_CONFIGS,
            topic,
            remote_storage_enable=rng.choice(("true", "false")),
            remote_log_delete_on_disable="true",
        )
    await program.commit(GROUP, topic, rng.randint(0, await program.offset(topic, LATEST)))


async def _held(program: Program) -> dict[str, Held]:
    held = {}
    for topic in TOPICS:
        seen = await program.read_all(topic)
        records: dict[object, bytes | None] = {record.offset: record.value for record in seen}
        if topic == "table":
            newest = {record.key: record.value for record in seen}
            records = {key: value for key, value in newest.items() if value is not None}
        group_offset = max(
            await program.committed(GROUP, topic), await program.offset(topic, EARLIEST)
        )
        held[topic] = Held(
            records,
            group_offset,
            program.scene.cluster.newest.topic_configs(topic).get("retention.bytes"),
        )
    return held
