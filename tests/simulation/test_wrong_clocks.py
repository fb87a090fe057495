"""One wrong clock expires nothing early, in whole clusters under the virtual clock."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace
from unittest import mock

import pytest

from raftlog.base.errors import UnsupportedVersion
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.core.clock_votes import VOTE_INTERVAL_MS
from raftlog.node.network.peers import PeerConnection
from raftlog.node.server.clock import cluster_clock
from raftlog.node.server.clock.saved_time import CLOCK_FILE
from raftlog.node.server.node import Node
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.schedule import Fault
from tests.simulation.cluster import clock_mutants
from tests.simulation.cluster.clock_runs import (
    CHECKED_S,
    MONTH_MS,
    SCENES,
    ClockRun,
    Scene,
    run_scene,
)
from tests.simulation.cluster.mutants import MUTANTS, hunt
from tests.simulation.cluster.plans import Plan
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.simulate import run_plan
from tests.simulation.quorum.operated import OperatedCluster

CLOCK_MUTANTS = [
    name
    for name, bug in sorted(MUTANTS.items())
    if bug.planted.__module__ == clock_mutants.__name__
]

pytestmark = [pytest.mark.failover, pytest.mark.usefixtures("quiet")]


def play_alone(play: Callable[[ClockRun], Awaitable[None]]) -> None:
    """Play a scene with a single node that was stopped a month ago."""

    async def after_a_month(run: ClockRun) -> None:
        run.watching.cancel()
        await run.stop(1)
        run.set_clocks(MONTH_MS, 1)
        await play(run)

    assert run_scene(Scene(after_a_month, nodes=1, voters=1), seed=1).problems == ()


@pytest.mark.parametrize("name", SCENES)
def test_a_scene_with_a_wrong_clock(name: str) -> None:
    assert run_scene(SCENES[name], seed=1).problems == ()


@pytest.mark.parametrize("name", CLOCK_MUTANTS)
@pytest.mark.soak_except(
    name=[
        "no-casting-vote",
        "one-vote-a-node",
        "own-clock-dates-files",
        "own-clock-deletes",
        "own-clock-stamps",
        "serves-before-the-vote",
    ]
)
def test_a_planted_bug_is_caught(name: str) -> None:
    caught = hunt(MUTANTS[name], seeds_max=1)
    assert caught is not None, f"not detected: {MUTANTS[name].breaks}"
    assert set(caught.checkers) & {"expires early", "expires late", "wrong timestamps"}, caught


@pytest.mark.long
@pytest.mark.parametrize(
    "measure", [pytest.param(0.1, marks=pytest.mark.soak), 0.9], ids=["behind", "ahead"]
)
def test_wrong_clocks_beside_all_clients(measure: float) -> None:
    faults = (
        Fault(1.0, "wrong clock at a start", 5.0, (1,), measure),
        Fault(4.0, "kill", 1.0, (2,)),
        Fault(7.0, "wrong clock", 3.0, (1,), measure),
        Fault(7.5, "kill", 1.0, (3,)),
    )
    outcome = run_plan(Plan(1, 11.0, faults, nodes=3, voters=3, drifts=(), transactions=True))
    assert outcome.problems == ()
    assert outcome.kinds["wrong clock at a start"] == outcome.kinds["wrong clock"] == 1


def test_the_delay_after_a_long_stop_counts_across_restarts() -> None:
    period_s = 10

    async def play(run: ClockRun) -> None:
        starts = []
        for _ in range(6):  # No run is as long as a period.
            await run.start(1)
            await asyncio.sleep(period_s / 3)
            starts.append(run.logs()[1].local_start_offset)
            await run.stop(1)
        assert starts[:2] == [0, 0]
        assert starts[-1] > 0

    with mock.patch.object(cluster_clock, "TRUSTED_AFTER_MS", period_s * 1000):
        play_alone(play)


def test_retention_by_size_applies_during_the_delay() -> None:
    async def play(run: ClockRun) -> None:
        await run.start(1)
        await run.check_nothing_expired()
        log = run.logs()[1]
        log.roll()
        await run.write()
        log.reconfigure(replace(log.config, retention_bytes=1))
        await asyncio.sleep(CHECKED_S)
        assert log.local_start_offset > 0

    play_alone(play)


@pytest.mark.parametrize("content", [None, b"", bytes(64)], ids=["missing", "empty", "zeroed"])
def test_a_long_stop_is_noticed_without_the_file(content: bytes | None) -> None:
    async def play(run: ClockRun) -> None:
        disk = run.cluster.disks[1]
        path = f"/node-1/{CLOCK_FILE}"
        assert disk.exists(path)
        disk.remove(path)
        if content is not None:
            disk.replace(path, content)
        for _ in range(2):  # The first start gives all other files the wrong time.
            await run.start(1)
            await run.check_nothing_expired()
            await run.cluster.kill(1)

    play_alone(play)


def test_the_nodes_of_a_local_cluster_do_not_confirm_each_other() -> None:
    async def play(run: ClockRun) -> None:
        run.watching.cancel()
        await run.stop(1, 2, 3)
        run.set_clocks(MONTH_MS, 1, 2, 3)
        await run.start(1, 2, 3)
        await run.check_nothing_expired()

    def local(right, self, *arguments, **options) -> None:
        right(self, *arguments, **options, is_local=True)

    with around(Node, "__init__", local):
        assert run_scene(Scene(play), seed=1).problems == ()


def test_beside_controllers_that_do_not_compare_clocks() -> None:
    def without_the_request(right, self, api_key: int) -> int:
        if api_key == ApiKey.RAFTLOG_COMPARE_CLOCKS:
            raise UnsupportedVersion("the controller is of an earlier release")
        return right(self, api_key)

    async def play(run: ClockRun) -> None:
        await run.stop(3)
        run.set_clocks(MONTH_MS, 3)
        await run.start(3)
        await run.cluster.wait_until_whole()
        await run.check_nothing_expired()
        assert not run.report(3).is_confirmed

    with around(PeerConnection, "version_of", without_the_request):
        assert run_scene(Scene(play, voters=1), seed=1).problems == ()


def test_a_controller_and_a_broker_on_one_machine_count_once() -> None:
    async def main() -> None:
        cluster = OperatedCluster(nodes=6, voters=3, seed=1)
        for node_id, settings in cluster.own_settings.items():
            settings["broker.machine"] = f"machine-{node_id % 3}"
            if node_id in cluster.voters:
                settings["process.roles"] = "controller"
                settings["listeners"] = f"CONTROLLER://127.0.0.1:{cluster.ports_of(node_id)[1]}"
        await cluster.run(*cluster.node_ids)
        await cluster.until(lambda: len(cluster.newest.controllers) == 3)
        await asyncio.sleep(VOTE_INTERVAL_MS / 1000)
        for clock in cluster.clocks.values():
            clock.skew_ms = MONTH_MS
        # Only a majority can replace the time that was confirmed before.
        await cluster.until(lambda: cluster.nodes[4].clock.wall_ms() == cluster.clocks[4].wall_ms())

    virtual_time.run(main())


@pytest.mark.parametrize("seed", [1, 2])
def test_a_jump_of_the_monotonic_clock_expires_nothing(seed: int) -> None:
    """A faulty clock source moves the wall clock and the monotonic clock together."""

    async def play(run: ClockRun) -> None:
        run.watching.cancel()
        await run.cluster.wait_until_whole()
        loop = run.cluster.loop
        clock = run.cluster.clocks[run.leader()]
        clock._loop = mock.NonCallableMock(time=lambda: loop.time() + MONTH_MS / 1000)
        await asyncio.sleep(20)
        assert [log.local_start_offset for log in run.logs().values()] == [0, 0, 0]

    assert run_scene(Scene(play), seed=seed).problems == ()


@pytest.mark.parametrize("lie", ["none", "clock-behind", "stale-file", "short-expiration"])
def test_the_last_run_never_seems_to_have_ended_before_it_did(lie: str) -> None:
    """Otherwise live producers with old timestamps would expire, and their retries be doubled."""

    async def main() -> None:
        cluster = OperatedCluster(nodes=1, voters=1, seed=1)
        cluster.start(1)
        await cluster.wait_until_ready()
        path = f"/node-1/{CLOCK_FILE}"
        saved = cluster.disks[1].read(path)
        await asyncio.sleep(30)
        if lie == "stale-file":  # As after two days in which Kafka has run on the directory.
            cluster.clocks[1].skew_ms += 2 * 86_400_000
        await (cluster.stop(1) if lie == "stale-file" else cluster.kill(1))
        ended_ms = cluster.clocks[1].wall_ms()

        if lie == "stale-file":
            cluster.disks[1].replace(path, saved)
        if lie == "clock-behind":
            cluster.clocks[1].skew_ms -= MONTH_MS
        if lie == "short-expiration":
            cluster._settings["producer.id.expiration.ms"] = "1000"
        cluster.start(1)
        await cluster.wait_until_ready()
        assert (
            ended_ms <= cluster.nodes[1].logs.environment.clock.stopped_by_ms < ended_ms + 660_000
        )
        await cluster.stop(1)

    virtual_time.run(main())
