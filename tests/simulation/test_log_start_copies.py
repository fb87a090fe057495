"""A leader stores the start of its log in two files. Either of them keeps a deletion."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from raftlog.node.storage.manager import LogManager
from tests.simulation.cluster.clients import Producer
from tests.simulation.cluster.damage import harms
from tests.simulation.cluster.damage.harms import Harm
from tests.simulation.cluster.damage.scenes import FIRST, Scene
from tests.simulation.cluster.deletions import CHECKPOINT, CONFIGS, EPOCHS, TOPIC, Deleter
from tests.simulation.cluster.history import Recorder

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]

START_OFFSET = 2  # Inside the first segment.


class LostCheckpoint(Scene):
    """The leader loses these files, acknowledges the same deletion again, and crashes."""

    lost_files: tuple[str, ...] = (CHECKPOINT,)

    async def _play(self) -> None:
        await self._create(TOPIC, CONFIGS)
        producer = Producer(
            *self._client("producer"), topic=TOPIC, partition=0, acks=-1, idempotent=True
        )
        producer.recorder = Recorder(self._cluster.loop)  # Nobody reads these records.
        for _ in range(START_OFFSET + 1):
            producer.acknowledged = 0
            await producer.send_until_acknowledged()
        deleter = Deleter(*self._client("deleter"), starts=self._starts)
        assert await deleter._delete(START_OFFSET)

        for file in self.lost_files:
            path = f"/node-{FIRST}/{file}"
            if self._cluster.disks[FIRST].exists(path):
                self._wounds.harm(FIRST, None, path, Harm(harms.MISSING, range(1)))
        if EPOCHS in self.lost_files:  # Beyond the fault model, the node may forget the deletion.
            del self._starts._written[FIRST]
        else:
            assert await deleter._delete(START_OFFSET)
        await self._cluster.kill(FIRST, power_loss=True)

        self._cluster.start(FIRST)
        watching = asyncio.create_task(self._starts.run())
        await self._cluster.wait_until_whole()
        await self._starts.check_end(START_OFFSET)
        watching.cancel()


class LostCopies(LostCheckpoint):
    """The node learns the start from the next leader."""

    lost_files = (CHECKPOINT, EPOCHS)


@pytest.mark.parametrize("scene", [LostCheckpoint, LostCopies])
def test_a_deletion_stays_after_damage_and_a_crash(scene: type[Scene]) -> None:
    assert not scene.of_seed(1).problems


def test_the_checks_notice_a_leader_that_stores_no_second_copy() -> None:
    with mock.patch.object(LogManager, "flush", mock.AsyncMock()):
        problems = LostCheckpoint.of_seed(1).problems
    assert any(f"after a crash of node {FIRST} it would start at 0" in found for found in problems)
