"""What brokers say about the records that a restore would lack: never less than the truth.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
import math
import random
from unittest import mock

import pytest

from raftlog.base.protocol.archive_report import LEFT_NOTHING
from raftlog.base.protocol.messages import ApiKey
from raftlog.base.slices import at_once
from raftlog.node.broker.archive import shutdown_report
from raftlog.node.broker.archive.claim import archive_coordinator_of
from raftlog.node.broker.archive.renewals import CLAIMING
from raftlog.node.broker.archive.report import report, unarchived_ms
from raftlog.node.storage.archive.archived_cluster import read_state, take_over
from raftlog.ops.doctor.checks.archive import archive_notes, check_archive
from raftlog.ops.doctor.facts import Facts
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.backup import read_backup
from tests.simulation.cluster.archive.scenes import (
    BROKER_CONFIGS,
    TOPIC,
    TOPIC_CONFIGS,
    Scene,
    on_stage,
)
from tests.simulation.test_archive_histories import backup_of, records_of

BOTH_KINDS = pytest.mark.parametrize(
    "configs",
    [{"remote_storage_enable": "false"}, {"local_retention_bytes": -2}],
    ids=["backed up", "tiered"],
)


def figure_ms(scene: Scene) -> float:
    return at_once(unarchived_ms(scene.archive_manager()))


def facts(scene: Scene) -> Facts:
    return Facts(
        archives={
            node_id: at_once(report(scene.archive_manager(node_id)))
            for node_id in scene.cluster.running
        }
    )


async def until_archived(scene: Scene) -> None:
    await scene.until(lambda: "is up to date" in next(archive_notes(facts(scene))))


@BOTH_KINDS
@pytest.mark.parametrize(
    "prefixes",
    [("",), ("events", "raftlog/copies/events")],
    ids=["outage", "only this topic fails"],
)
@on_stage()
@pytest.mark.soak_except("outage-backed up", "only this topic fails-tiered")
async def test_a_restart_does_not_make_waiting_records_younger(
    scene: Scene, configs: dict[str, object], prefixes: tuple[str, ...]
) -> None:
    await scene.create(**configs)
    await until_archived(scene)
    scene.store.set_fault(StoreFault.DOWN, only=lambda _, key: key.startswith(prefixes))
    await scene.write(1)
    await asyncio.sleep(20)
    assert 20_000 <= figure_ms(scene) < 21_000
    await scene.cluster.stop(1)
    await scene.start(1)
    for _ in range(20):
        assert figure_ms(scene) == math.inf
        assert "is unknown" in next(archive_notes(facts(scene)))
        await asyncio.sleep(0.5)
    assert any(
        "may lack more than the last" in finding.text for finding in check_archive(facts(scene))
    )
    scene.store.set_fault(None)
    await until_archived(scene)
    assert figure_ms(scene) == 0


@pytest.mark.parametrize("was_in_sync", [True, False], ids=["was in sync", "was out of sync"])
@on_stage(3)
async def test_a_new_leader_of_a_tiered_partition_knows_the_age_only_if_it_was_in_sync(
    scene: Scene, was_in_sync: bool
) -> None:
    await scene.create(*((1, 2) if was_in_sync else (1,)), local_retention_bytes=-2)
    await until_archived(scene)
    await asyncio.sleep(1)
    scene.store.set_fault(StoreFault.DOWN)
    await scene.write(1)
    await asyncio.sleep(20)
    await scene.move_to(2, 1)
    await asyncio.sleep(1)
    assert 21_000 <= figure_ms(scene) < 23_000 if was_in_sync else figure_ms(scene) == math.inf


@pytest.mark.parametrize("change", ["older", "taken over", "empty"])
@on_stage(3)
async def test_an_archive_that_refuses_the_cluster_is_not_up_to_date(
    scene: Scene, change: str
) -> None:
    await scene.create()
    await until_archived(scene)
    older = dict(scene.store.objects)
    await scene.write(1)
    await asyncio.sleep(10)
    await until_archived(scene)
    if change == "taken over":
        await take_over(scene.store.client(), cluster_id="other", now_ms=0, random=random.Random(0))
    else:
        scene.store.objects.clear()
        scene.store.objects.update(older if change == "older" else {})
    await asyncio.sleep(30)
    assert figure_ms(scene) == math.inf
    assert "is unknown" in next(archive_notes(facts(scene)))
    (finding,) = [each for each in check_archive(facts(scene)) if each.is_cause]
    assert ("catch up by themselves" in finding.meaning) == (change == "empty")


async def last_words(scene: Scene, node_id: int = 1) -> str:
    """Stop a broker, and return what it says about the archive."""
    with mock.patch.object(shutdown_report, "logger") as logger:
        await scene.cluster.stop(node_id)
    ((_, (text, *values), _),) = logger.method_calls
    return text % tuple(values)


@BOTH_KINDS
@pytest.mark.parametrize(
    ("case", "text"),
    [
        ("works", LEFT_NOTHING),
        ("down", "the last records of 1 partition, such as events-0"),
        ("late record", "the last records of 1 partition, such as events-0"),
        ("just started", "has not confirmed"),
        ("new config", "the last changes of topics"),
        ("late config", "the last changes of topics"),
        ("unexpected error", "the last changes of topics"),
    ],
)
@on_stage()
async def test_a_broker_says_at_its_stop_what_the_archive_lacks(
    scene: Scene, configs: dict[str, object], case: str, text: str
) -> None:
    await scene.create(**configs)
    await until_archived(scene)
    broker = scene.cluster.nodes[1].broker
    leave = broker.leave

    async def write_and_leave() -> None:
        await scene.write(1)
        await leave()

    async def configure_and_leave() -> None:
        await leave()
        scene.store.set_fault(StoreFault.DOWN)
        await scene.configure(retention_ms=10**10)

    if case == "just started":
        await last_words(scene)
        await scene.start(1)
    elif case == "late record":
        broker.leave = write_and_leave
    elif case == "down":
        scene.store.set_fault(StoreFault.DOWN)
    elif case == "late config":
        broker.leave = configure_and_leave
    elif case in ("new config", "unexpected error"):
        if case == "unexpected error":
            scene.archive_manager().progress.finish = mock.AsyncMock(side_effect=KeyError("x"))
        scene.store.set_fault(StoreFault.DOWN, only=lambda _, key: key.startswith("raftlog/state/"))
        await scene.configure(retention_ms=10**10)
    await scene.write(1)
    assert text in await last_words(scene)


async def coordinator_other_than_controller(scene: Scene) -> int:
    """Make a topic on node 1, and return an archive coordinator on another node."""
    await scene.create(1)
    await until_archived(scene)
    if archive_coordinator_of(scene.cluster.newest) == 1:
        await scene.cluster.stop(1)
        await scene.start(1)
        await until_archived(scene)
    await asyncio.sleep(1)
    return archive_coordinator_of(scene.cluster.newest)


@pytest.mark.parametrize(
    ("wait_s", "fault"),
    [
        pytest.param(0.1, None, id="after 0.1 s"),
        pytest.param(0.5, None, id="after 0.5 s"),
        pytest.param(1, None, id="after 1 s"),
        pytest.param(3, None, id="after 3 s"),
        pytest.param(0.1, StoreFault.DOWN, id="store down"),
        pytest.param(0.1, StoreFault.HANGS, id="store hangs"),
    ],
)
@on_stage(3)
async def test_a_change_that_a_cut_off_archive_coordinator_missed_is_written_or_warned_of(
    scene: Scene, wait_s: float, fault: StoreFault | None
) -> None:
    cluster = scene.cluster
    coordinator = await coordinator_other_than_controller(scene)
    for other in {1, 2, 3} - {coordinator}:
        cluster.network.cut(coordinator, other)
        cluster.network.cut(other, coordinator)
    scene.store.set_fault(fault, only=lambda _, key: key.startswith("raftlog/state/"))
    config = {"name": "retention.ms", "value": str(10**10), "config_operation": 0}
    port = next(port for port in cluster.bootstrap_ports() if cluster.node_at(port) == 1)
    resources = [{"resource_type": TOPIC_CONFIGS, "resource_name": TOPIC, "configs": [config]}]
    assert (
        not (await scene.ask(port, ApiKey.INCREMENTAL_ALTER_CONFIGS, {"resources": resources}))
        .responses[0]
        .error_code
    )
    await asyncio.sleep(wait_s)
    with mock.patch.object(shutdown_report, "logger") as logger:
        await asyncio.gather(*map(cluster.stop, (1, 2, 3)))
    scene.store.set_fault(None)
    state = await read_state(scene.store.client(), notice=pytest.fail)
    assert "retention.ms" in state.image.topic_configs(
        TOPIC
    ) or "the last changes of topics" in str(logger.warning.call_args_list)


@pytest.mark.parametrize("is_changed", [True, False], ids=["changed", "unchanged"])
@on_stage(3)
async def test_an_archive_coordinator_replaced_during_its_stop_says_what_it_has_not_written(
    scene: Scene, is_changed: bool
) -> None:
    coordinator = await coordinator_other_than_controller(scene)
    scene.store.set_fault(StoreFault.HANGS, only=lambda _, key: key.startswith("raftlog/state/"))
    if is_changed:
        await scene.configure(retention_ms=10**10)
    words = await last_words(scene, coordinator)
    assert archive_coordinator_of(scene.cluster.newest) != coordinator
    assert "the last changes of topics" in words if is_changed else words == LEFT_NOTHING


@pytest.mark.parametrize("request_s", [0.01, 0.2], ids=["0.01 s a request", "0.2 s a request"])
@on_stage(archive_interval_ms=300_000)
async def test_the_archive_coordinator_writes_the_last_changes_at_its_stop(
    scene: Scene, request_s: float
) -> None:
    await scene.create()
    await until_archived(scene)
    scene.store.delay_s = request_s
    await scene.configure(retention_ms=10**10)
    assert scene.archive_manager().coordinator.has_urgent_changes
    assert await last_words(scene) == LEFT_NOTHING
    state = await read_state(scene.store.client(), notice=pytest.fail)
    assert state.image.topic_configs(TOPIC)["retention.ms"] == str(10**10)


@BOTH_KINDS
@pytest.mark.parametrize("then", ["doctor", "doctor after a confirmation", "stop"])
@on_stage(archive_interval_ms=300_000, remote_log_manager_task_interval_ms=6000)
@pytest.mark.soak_except("doctor-backed up", "doctor after a confirmation-tiered", "stop-backed up")
async def test_a_new_archive_is_not_up_to_date_before_it_has_all_records(
    scene: Scene, configs: dict[str, object], then: str
) -> None:
    await scene.create(**configs)
    await scene.write(4)
    await asyncio.sleep(310)
    await until_archived(scene)
    # The next report, which confirms the claim, is 100 s away.
    await scene.archive_manager().progress.write()
    scene.store.objects.clear()
    await asyncio.sleep(61)
    assert CLAIMING in scene.archive_manager().archive.problems
    await scene.configure(BROKER_CONFIGS, "", archive_claim="new")
    await scene.until(lambda: CLAIMING not in scene.archive_manager().archive.problems)
    if then == "stop":
        settings = scene.cluster.nodes[1].settings
        assert (
            await last_words(scene) != LEFT_NOTHING
            or records_of(await read_backup(scene.store, settings)) == scene.written
        )
        return
    if then != "doctor":
        await scene.archive_manager().archive.claim.confirm()
    assert figure_ms(scene) == math.inf
    await until_archived(scene)
    assert records_of(await backup_of(scene)) == scene.written
