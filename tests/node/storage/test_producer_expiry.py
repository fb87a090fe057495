"""Producers expire by their age, also across restarts. Live ones stay, whatever lies."""

from __future__ import annotations

import os
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import cast

import pytest
from storage_helpers import NAME, T0, TOPIC_ID, ManualClock, batch, config_of, run, settings_for

from raftlog.base.environment import Environment, Network
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.slices import at_once
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.side_files.write_times import WRITE_TIMES_FILE, parse_marks

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS  # The default of producer.id.expiration.ms.
DEAD = 1
LIVE = 2


class Node:
    """A log directory that is opened again and again, with the clock that a node would have."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.clock = ManualClock()
        self.sequences = {DEAD: 0, LIVE: 0}

    async def start(self) -> None:
        environment = Environment(self.clock, random.Random(5), OsFiles(), cast(Network, None))
        self.manager = LogManager(environment, settings_for(str(self.path)))
        await self.manager.open("cluster", 1)
        self.log: Log = self.manager.get(NAME) or self.manager.create(NAME, TOPIC_ID, config_of())

    async def restart(self, *, after_ms: int, is_killed: bool = False) -> None:
        if is_killed:
            self.manager.abandon()
        else:
            await self.manager.close()
        self.clock.stopped_by_ms = self.clock.now_ms
        self.clock.now_ms += after_ms
        await self.start()

    def write(self, producer_id: int, *, timestamp_ms: int | None = None, epoch: int = 1) -> None:
        record = Record(0, self.clock.now_ms if timestamp_ms is None else timestamp_ms, None, b"x")
        sequence = self.sequences[producer_id]
        self.sequences[producer_id] += 1
        content = encode_batch(
            [record], producer_id=producer_id, producer_epoch=0, base_sequence=sequence
        )
        self.log.append_as_leader(content, leader_epoch=epoch, now_ms=record.timestamp_ms)

    def set_file_times(self, time_ms: int) -> None:
        for path in self.path.rglob("*"):
            with suppress(FileNotFoundError):  # A thread may still rename a temporary file.
                os.utime(path, ns=(time_ms * 1_000_000,) * 2)

    async def known(self) -> set[int]:
        """Run the regular check, and return the producers that are left."""
        await self.manager.directories[0].check_producers()
        return {producer_id for producer_id, _ in self.log.producers.all()}


def on_a_node(path: Path, scenario: Callable[[Node], Awaitable[None]]) -> None:
    async def main() -> None:
        node = Node(path)
        await node.start()
        await scenario(node)
        await node.manager.close()

    run(main())


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("timestamp_ms", [0, T0, T0 + 1000 * DAY_MS])
def test_the_time_of_a_stop_counts(tmp_path: Path, is_killed: bool, timestamp_ms: int) -> None:
    async def scenario(node: Node) -> None:
        node.write(DEAD, timestamp_ms=timestamp_ms)
        await node.restart(after_ms=DAY_MS - 1, is_killed=is_killed)
        assert await node.known() == {DEAD}
        node.clock.now_ms += 1
        assert await node.known() == set()
        await node.restart(after_ms=0)
        assert await node.known() == set(), "its snapshot must not renew it"

    on_a_node(tmp_path, scenario)


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_busy_segment_and_frequent_restarts_renew_nobody(tmp_path: Path, is_killed: bool) -> None:
    async def scenario(node: Node) -> None:
        node.write(DEAD)
        for hour in range(2, 32, 2):
            node.write(LIVE, timestamp_ms=0)
            await node.restart(after_ms=2 * HOUR_MS, is_killed=is_killed)
            known = await node.known()
            assert LIVE in known
            assert (DEAD in known) == (hour < 24)
        (marks,) = at_once(parse_marks((tmp_path / WRITE_TIMES_FILE).read_bytes())).values()
        assert len(marks) <= 13, "only one mark is older than a day"

    on_a_node(tmp_path, scenario)


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("marks", ["intact", "missing", "damaged"])
def test_wrong_file_times_expire_no_live_producer_with_old_timestamps(
    tmp_path: Path, is_killed: bool, marks: str
) -> None:
    async def scenario(node: Node) -> None:
        node.write(LIVE, timestamp_ms=0)
        await node.known()
        node.clock.now_ms += DAY_MS - 1
        node.write(LIVE, timestamp_ms=0)
        if is_killed:
            node.manager.abandon()
        else:
            await node.manager.close()
        node.clock.stopped_by_ms = node.clock.now_ms
        if marks == "missing":
            (tmp_path / WRITE_TIMES_FILE).unlink()
        if marks == "damaged":
            (tmp_path / WRITE_TIMES_FILE).write_bytes(b"1\n[")
        node.set_file_times(1000)
        node.clock.now_ms += HOUR_MS
        await node.start()
        assert await node.known() == {LIVE}

    on_a_node(tmp_path, scenario)


def test_a_mark_does_not_cover_the_batches_that_replace_truncated_ones(tmp_path: Path) -> None:
    async def scenario(node: Node) -> None:
        node.log.append_as_leader(batch(), leader_epoch=1, now_ms=T0)
        node.write(DEAD)
        await node.known()
        node.clock.now_ms += DAY_MS
        node.log.truncate_to(1)
        node.write(LIVE, timestamp_ms=0, epoch=2)
        await node.restart(after_ms=1, is_killed=True)
        assert await node.known() == {LIVE}

    on_a_node(tmp_path, scenario)


def test_a_jump_of_the_wall_clock_expires_nobody(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(node: Node) -> None:
        node.write(LIVE, timestamp_ms=0)
        await node.known()
        monkeypatch.setattr(node.clock, "wall_ms", lambda: node.clock.now_ms + 30 * DAY_MS)
        assert await node.known() == {LIVE}

    on_a_node(tmp_path, scenario)


def test_a_lasting_jump_expires_no_producer_of_this_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(node: Node) -> None:
        node.write(DEAD)
        await node.restart(after_ms=0)
        node.write(LIVE)
        await node.known()
        monkeypatch.setattr(node.clock, "trusted_wall_ms", lambda _: node.clock.now_ms + 2 * DAY_MS)
        assert await node.known() == {LIVE}

    on_a_node(tmp_path, scenario)


def test_marks_age_again_after_a_clock_that_was_ahead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(node: Node) -> None:
        node.write(DEAD)
        with monkeypatch.context() as patch:
            patch.setattr(node.clock, "wall_ms", lambda: node.clock.now_ms + 365 * DAY_MS)
            await node.known()
        for _ in range(5):
            node.write(LIVE)
            await node.restart(after_ms=8 * HOUR_MS)
        assert await node.known() == {LIVE}

    on_a_node(tmp_path, scenario)
