"""The controller's decisions about brokers that share machines."""

from __future__ import annotations

import random
from collections.abc import Mapping

import pytest

from raftlog.base.errors import InvalidReplicationFactor
from raftlog.base.slices import at_once
from raftlog.node.core.controller.partitions import decide_alter_partition
from raftlog.node.core.controller.placement import place
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import MACHINE_FEATURE_PREFIX, bootstrap_records
from raftlog.node.core.metadata.image import MetadataImage
from tests.node.core.controller.images import (
    SETTINGS,
    applied,
    create,
    directory,
    fields,
    heartbeat,
    register,
    registration,
)


def image_of(machines: Mapping[int, str | None]) -> MetadataImage:
    image = applied(MetadataImage(), bootstrap_records())
    for node_id, machine in machines.items():
        named = (
            [
                fields(
                    name=MACHINE_FEATURE_PREFIX + machine,
                    min_supported_version=0,
                    max_supported_version=1,
                )
            ]
            if machine
            else []
        )
        image = applied(
            image,
            register(
                image, registration(node_id, features=(*registration(node_id).features, *named))
            ).records,
        )
        image = applied(image, heartbeat(image, node_id).records)
    return image


@pytest.mark.parametrize(
    ("machines", "isr", "elr"),
    [
        pytest.param({1: "a", 2: "b", 3: "c", 4: "a"}, (1, 4), (3,), id="same-machine"),
        pytest.param({1: "a", 2: "b", 3: "c", 4: "d"}, (1, 4), (), id="other-machine"),
        pytest.param(
            {1: "a", 2: "b", 3: "c", 4: "a"}, (1, 2, 4), (3,), id="same-machine-three-in-sync"
        ),
        # Broker 2 may have an earlier release, which would commit as the leader.
        pytest.param({1: "a", 2: None, 3: "c", 4: "a"}, (1, 2, 4), (), id="broker-without-machine"),
    ],
)
def test_replicas_stay_eligible_while_a_move_within_a_machine_commits_nothing(
    machines: dict[int, str | None], isr: tuple[int, ...], elr: tuple[int, ...]
) -> None:
    image = image_of(machines)
    configs = [fields(name="min.insync.replicas", value=str(len(isr)))]
    image = applied(
        image,
        create(
            image,
            "t",
            assignments=[fields(partition_index=0, broker_ids=(1, 2, 3))],
            configs=configs,
        ).records,
    )
    topic_id = image.topics["t"].topic_id
    replicas = (4, 2, 3, 1)
    move = {
        "replicas": replicas,
        "directories": tuple(map(directory, replicas)),
        "adding_replicas": (4,),
        "removing_replicas": (1,),
    }
    image = applied(
        image,
        [
            r.PartitionChangeRecord(
                partition_id=0,
                topic_id=topic_id,
                isr=isr[:-1],
                eligible_leader_replicas=(3,),
                **move,
            )
        ],
    )
    before = image.topics["t"].partitions[0]
    epochs = {"leader_epoch": before.leader_epoch, "partition_epoch": before.partition_epoch}
    item = fields(
        partition_index=0, new_isr=isr, new_isr_with_epochs=(), leader_recovery_state=0, **epochs
    )
    request = fields(
        broker_id=1,
        broker_epoch=image.brokers[1].epoch,
        topics=[fields(topic_id=topic_id, partitions=[item])],
    )
    after = (
        applied(image, at_once(decide_alter_partition(image, request, settings=SETTINGS)).records)
        .topics["t"]
        .partitions[0]
    )
    assert (after.isr, after.elr) == (isr, elr)


def test_a_cordoned_machine_is_not_reported_as_missing() -> None:
    """The schema registry gives its topic fewer replicas if the error says that there are too few
    "machine(s)".
    """
    image = image_of(dict(enumerate("aabbcc", 1)))
    for node_id in (5, 6):
        image = applied(
            image, heartbeat(image, node_id, cordoned_log_dirs=(directory(node_id),)).records
        )
    with pytest.raises(InvalidReplicationFactor, match="cordoned") as caught:
        at_once(place(image, partitions=1, replication_factor=3, rng=random.Random(1)))
    assert "machine(s)" not in str(caught.value)
    with pytest.raises(InvalidReplicationFactor, match=r"only 3 machine\(s\)"):
        at_once(place(image, partitions=1, replication_factor=4, rng=random.Random(1)))
