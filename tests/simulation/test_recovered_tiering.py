"""A recovered quorum keeps the records that only the archive has. Under the virtual clock."""

from __future__ import annotations

import copy

import pytest

from raftlog.node.core.metadata.image import MetadataImage
from raftlog.ops.datadir.recovery import StoredNode, plan_recovery, recover
from raftlog.ops.local.nodes.lost_quorum import notes_of
from tests.simulation.cluster.archive.scenes import TOPIC, Scene, on_stage
from tests.simulation.quorum.test_damaged_metadata import zero_batch_with

pytestmark = pytest.mark.failover


@pytest.mark.parametrize(
    "case", ["created", "tiered later", "compacted before", "archive in a variable"]
)
@on_stage()
async def test_a_topic_stays_tiered_if_the_log_has_lost_that(scene: Scene, case: str) -> None:
    cluster = scene.cluster
    if case == "tiered later":
        await scene.create(remote_storage_enable="false")
        await scene.configure(remote_storage_enable="TRUE")
    elif case == "compacted before":
        await scene.create(remote_storage_enable="false", cleanup_policy="compact", retention_ms=1)
        await scene.configure(
            remote_storage_enable="TRUE", cleanup_policy="delete", retention_ms=-1
        )
    else:
        await scene.create(remote_storage_enable="TRUE")
    await scene.write(7)
    await scene.until_remote()
    settings = cluster.nodes[1].settings
    if case == "archive in a variable":  # The command reads only the node's file.
        settings = copy.copy(settings)
        object.__setattr__(settings, "archive_url", "")
    node = StoredNode(settings, cluster.disks[1])
    await cluster.kill(1)
    zero_batch_with(cluster, 1, b"TRUE")

    plan = await plan_recovery([node], cluster.network.view("operator"))
    assert f"so they are tiered again: {TOPIC}" in " ".join(notes_of(plan))
    recover(plan, now_ms=cluster.clocks[1].wall_ms())
    cluster.newest = MetadataImage()
    await scene.start(1)
    config = scene.log().config
    assert not config.compacts
    assert config.retention_ms == -1
    assert await scene.read() == scene.written
