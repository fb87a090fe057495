"""Restores a simulated store into a simulated node, with the steps of `raftlog restore`."""

from __future__ import annotations

import random
import tempfile
import uuid
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.environment import Environment
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.node.core.metadata import records
from raftlog.node.quorum.disk.snapshots import write_bootstrap_checkpoint
from raftlog.node.server.node import Node
from raftlog.node.storage.archive.archived_cluster import repair_links, take_over
from raftlog.ops.restore import metadata
from raftlog.ops.restore.logs import write_logs
from raftlog.ops.restore.plan import make_plan
from raftlog.ops.restore.report import Findings, findings_of
from raftlog.ops.restore.survey import Surveyor
from raftlog.ops.restore.topics import Selection, own_topic
from raftlog.testing.simulation.cluster import SimulatedCluster
from raftlog.testing.simulation.memory_store import MemoryStore
from tests.simulation.cluster.archive.plans import SETTINGS
from tests.simulation.cluster.archive.scenes import Scene

CLUSTER_ID: Final = "cmVzdG9yZWQtY2x1c3Rlcg"
ONE_NODE: Final = {
    "offsets.topic.replication.factor": "1",
    "transaction.state.log.replication.factor": "1",
}


class RestoredCluster(SimulatedCluster):
    def _new_node(self, node_id: int, environment: Environment) -> Node:
        return Node(self._settings_of(node_id), environment, cluster_id=CLUSTER_ID)

    def _owner(self, node_id: int) -> str:
        return f"restored {super()._owner(node_id)}"

    def node_at(self, port: int) -> int:
        return 1


class Restored(NamedTuple):
    scene: Scene
    findings: Findings


async def restore(store: MemoryStore, selection: Selection, *, read_only: bool = False) -> Restored:
    """Return a running cluster, whose partitions all have a leader. It has a copy of the store."""
    settings = SETTINGS | ONE_NODE | {"archive.read.only": str(read_only).lower()}
    if selection.downloads_all:
        settings = ONE_NODE
    cluster = RestoredCluster(nodes=1, voters=1, seed=7, settings=settings)
    cluster.store.objects = dict(store.objects)
    with tempfile.TemporaryDirectory() as folder:
        findings = await _write(
            cluster,
            selection,
            Path(folder),
            takes_over=not read_only and not selection.downloads_all,
        )
    scene = Scene(cluster)  # type: ignore[arg-type]
    await scene.start(1)
    await scene.until(
        lambda: all(
            each.leader == 1
            for topic in cluster.newest.topics.values()
            for each in topic.partitions.values()
        )
    )
    return Restored(scene, findings)


async def _write(
    cluster: RestoredCluster, selection: Selection, folder: Path, *, takes_over: bool
) -> Findings:
    settings = cluster._settings_of(1)
    store = cluster.store.client()
    clock = cluster.clocks[1]
    environment = Environment(clock, random.Random(1), cluster.disks[1], cluster.network.view(1))
    claim = []
    if takes_over:
        await repair_links(store)
        link = await take_over(
            store, cluster_id=CLUSTER_ID, now_ms=clock.wall_ms(), random=environment.random
        )
        claim.append(link.first_record)
    survey = await Surveyor(
        store, folder, selection, settings, node_count=1, keeps_all=True, on_progress=lambda _: None
    ).survey()
    topics = dict(survey.chosen.topics)
    image = survey.state.image
    if not selection.downloads_all:
        topics[REMOTE_METADATA_TOPIC] = own_topic(
            REMOTE_METADATA_TOPIC, uuid.UUID(int=99), settings, node_count=1
        )
    plan = make_plan(
        survey, topics.get(REMOTE_METADATA_TOPIC), generation=2, now_ms=clock.wall_ms()
    )
    findings = findings_of(survey, plan, image, [])
    epoch_max = max([survey.chosen.epoch_max, *(each.epoch_max for each in survey.all())])
    numbers = metadata.numbers_after(epoch_max, image.next_producer_id, generations=1)
    placed = metadata.place(topics.values(), [1])
    await write_logs(
        environment,
        [settings],
        plan.logs,
        topics,
        placed,
        cluster_id=CLUSTER_ID,
        leader_epoch=numbers.leader_epoch,
        on_progress=lambda _: None,
    )
    first = [*metadata.first_records(image, topics.values(), placed, numbers, node_count=1), *claim]
    encoded = [records.encode(record, metadata_version=image.metadata_version) for record in first]
    write_bootstrap_checkpoint(
        environment.files, settings.metadata_directory, encoded, now_ms=clock.wall_ms()
    )
    return findings
