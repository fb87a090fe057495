"""An operator switches tiered storage on and off for one topic, at random.

Meanwhile leaders change, and appends to `__remote_log_metadata` fail or are late.

At each moment a replica begins no later than the operator has asked for, and a restore is whole,
right, and ends no earlier than before.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import random
from typing import Any, Final
from unittest import mock

from raftlog.base.errors import StoreError
from raftlog.base.ids import TopicPartition
from raftlog.node.broker.archive import partition_backup as copying
from raftlog.node.broker.archive.metadata_topic import MetadataTopic
from raftlog.node.core.archive.backups import BACKUPS
from raftlog.node.storage.log.log import Log
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.backup import RestoredLog, read_backup
from tests.simulation.cluster.archive.scenes import BATCH_BYTES, TOPIC, Scene
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.records import seen_in

STEP_COUNT: Final = 16
SETTLED_S: Final = 15
REPORTED_S: Final = 0.5  # A restore knows a new start within this time.
REPLICAS: Final = (2, 3)  # Node 1 is the controller, and is never killed.
TIERED: Final = {"remote_storage_enable": "true", "remote_log_copy_disable": "false"}
MODES: Final = {
    "on": TIERED | {"local_retention_bytes": -2},
    "trim": TIERED | {"local_retention_bytes": 0},
    "keep": {"remote_log_copy_disable": "true", "local_retention_bytes": -2},
    "off": {"remote_storage_enable": "false", "local_retention_bytes": -2},
}
STEPS: Final = (
    "on",
    "on",
    "trim",
    "keep",
    "off",
    "off",
    "flip",
    "flip",
    "delete",
    "elect",
    "elect",
    "move",
    "kill",
    "store",
)
STORE_FAULTS: Final = (StoreFault.DOWN, StoreFault.SLOW, StoreFault.LATE, StoreFault.LOSES_REPLIES)


class Switching:
    """`story` has the steps so far, with their times."""

    def __init__(self, scene: Scene, seed: int) -> None:
        self.story: list[str] = []
        self._scene = scene
        self._random = random.Random(seed)
        self._failure_probability = self._random.choice((0, 0.3, 0.6))
        self._late: list[asyncio.Task[None]] = []
        self._context = contextvars.copy_context()  # That of the test, whose tasks no kill ends.
        self._failed = asyncio.Event()
        self._is_off = False
        self._off_s = 0.0  # When tiered storage was last switched off.
        self._local_starts = dict.fromkeys(REPLICAS, 0)
        self._start_max = 0  # The operator has given up the records below it.
        self._restored_end = 0

    async def run(self) -> None:
        scene = self._scene
        scene.store.delay_s = self._random.choice((0.01, 0.05))
        await scene.create(
            *REPLICAS,
            local_retention_bytes=-2,
            retention_ms=-1,
            remote_log_delete_on_disable="true",
        )
        await scene.write(7)
        await scene.until_uploaded()
        await asyncio.sleep(1)
        with (
            mock.patch.multiple(copying, SMALL_BYTES=BATCH_BYTES, PIECE_BYTES=2 * BATCH_BYTES),
            around(MetadataTopic, "append", self._append),
        ):
            playing = asyncio.create_task(self._play())
            await self._watch(playing)
            await playing
        start_offset = scene.log().log_start_offset
        restored = await self._check_restore()
        assert await scene.read(start_offset) == scene.written[start_offset:]
        assert (restored.start, restored.end) == (start_offset, len(scene.written))
        assert not self._is_off or scene.store.late_writes.issuperset(scene.keys("")), (
            "remote segments are left"
        )

    # --- The operator and the faults ---

    async def _play(self) -> None:
        scene = self._scene
        for _ in range(STEP_COUNT):
            await self._step(self._random.choice(STEPS))
            await scene.write(self._random.randrange(5))
            await asyncio.sleep(self._random.choice((0.2, 1, 4)))
        self._failure_probability = 0
        scene.store.set_fault(None)
        await asyncio.gather(*self._late)
        await asyncio.sleep(SETTLED_S)

    async def _step(self, step: str) -> None:
        scene = self._scene
        leader = self._scene.leader()
        self.story.append(f"{scene.cluster.loop.time():.1f} {step}")
        if step in MODES:
            if step == "off":
                self._is_off = True
                self._off_s = scene.cluster.loop.time()
            await scene.configure(**MODES[step])
            await scene.until(
                lambda: all(scene.log(each).config == scene.log().config for each in REPLICAS)
            )
            self._check_starts()
            self._is_off = not scene.log().config.remote_storage_enable
        elif step == "flip":
            await self._flip()
        elif step == "delete":
            self._start_max = min(self._start_max + self._random.randrange(5), len(scene.written))
            await scene.delete_records(self._start_max)
        elif step == "elect":
            await scene.move_to(sum(REPLICAS) - leader, leader)
        elif step == "move":
            await scene.move_to(leader)
            await scene.move_to(leader, sum(REPLICAS) - leader)
            await scene.until(lambda: len(self._logs()) == len(REPLICAS))
        elif step == "kill":
            await scene.cluster.kill(node_id := self._random.choice(REPLICAS))
            await scene.start(node_id)
            await scene.until(lambda: scene.isr() == set(REPLICAS) and scene.leader() in REPLICAS)
        else:
            prefix = self._random.choice((TOPIC, BACKUPS + TOPIC))
            scene.store.set_fault(
                self._random.choice(STORE_FAULTS),
                probability=0.2,
                only=lambda _, key: key.startswith(prefix),
            )

    async def _flip(self) -> None:
        """Switch tiered storage off, and on again when an append has just failed.

        Then the leader may change while no upload works.
        """
        await self._step("off")
        self._failed.clear()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._failed.wait(), self._random.uniform(0, 5))
        await self._step("trim")
        if self._random.random() < 0.5:
            self._scene.store.set_fault(
                StoreFault.DOWN, only=lambda method, key: method == "put" and key.startswith(TOPIC)
            )
            await asyncio.sleep(3)
            await self._step("elect")
            await asyncio.sleep(1)
            self._scene.store.set_fault(None)

    async def _append(self, right: Any, topic: MetadataTopic, *arguments: Any) -> Any:
        """A request that fails is committed at once, later, or never.

        Node 1 sends the late ones, so that they outlive their broker.
        """

        async def send(delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            with contextlib.suppress(StoreError):
                await right(self._scene.archive_manager(1).archive.topic, *arguments)

        if self._random.random() >= self._failure_probability:
            return await right(topic, *arguments)
        if (delay_s := self._random.choice((None, 0, 2, 6))) is not None:
            self._late.append(
                self._scene.cluster.loop.create_task(send(delay_s), context=self._context.copy())
            )
        self._failed.set()
        raise StoreError("the append has failed")

    # --- The checks ---

    async def _watch(self, playing: asyncio.Task[None]) -> None:
        """Check what a restore would give, until `playing` ends.

        Only a deletion, a head or a state can make a restore worse, so the survey is skipped while
        they stay the same.
        """
        before: set[str] = set()
        while not playing.done():
            self._check_starts()
            keys = {key for key in self._scene.store.objects if TOPIC in key or "/state/" in key}
            if before - keys or any(
                key.endswith(".head") or "/state/" in key for key in keys - before
            ):
                await self._check_restore()
            before = keys
            await asyncio.sleep(0.1)

    def _logs(self) -> dict[int, Log]:
        cluster = self._scene.cluster
        found = {
            each: cluster.nodes[each].logs.get(TopicPartition(TOPIC, 0))
            for each in REPLICAS
            if cluster.is_ready(each)
        }
        return {node_id: log for node_id, log in found.items() if log is not None}

    def _check_starts(self) -> None:
        """Switching off gives up the records that any replica does not have on its disk."""
        logs = self._logs()
        self._local_starts |= {node_id: log.local_start_offset for node_id, log in logs.items()}
        if self._is_off:
            self._start_max = max(self._start_max, *self._local_starts.values())
        assert all(log.log_start_offset <= self._start_max for log in logs.values()), (
            "a replica has lost records"
        )

    async def _check_restore(self) -> RestoredLog:
        scene = self._scene
        backup = await read_backup(scene.store, scene.cluster.nodes[1].settings)
        self._check_starts()
        log = backup.logs[TOPIC, 0]
        written = dict(scene.written)
        records = {
            record.offset: record.value
            for batch in log.batches
            for record in seen_in(batch.content)[0]
        }
        # A gap in the segments then counts, although the backup has all records.
        is_unreported = scene.cluster.loop.time() < self._off_s + REPORTED_S
        assert not backup.losses or is_unreported, backup.losses
        problem = f"a restore gives only {log[:2]}"
        assert log.start <= self._start_max, problem
        assert self._restored_end <= max(log.end, self._start_max), problem
        # After the restore point, and perhaps before their upload.
        deleted = range(log.restore_point_end or 0, self._start_max)
        assert list(records) == [
            offset
            for offset in range(log.start, log.end)
            if offset in records or offset not in deleted
        ]
        assert all(written.get(offset, value) == value for offset, value in records.items())
        self._restored_end = max(self._restored_end, log.end)
        return log
