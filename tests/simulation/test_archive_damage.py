"""Objects that are huge, nested or out of range, and errors that no code expects.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
import struct
import zlib
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from raftlog.base.errors import ObjectDamaged, StoreError
from raftlog.base.protocol.archive_report import UNEXPECTED
from raftlog.base.protocol.messages import ApiKey
from raftlog.base.slices import at_once
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.node.broker.archive import snapshots, unexpected
from raftlog.node.broker.archive.report import report
from raftlog.node.core.archive import state
from raftlog.node.core.archive.backups import BACKUPS, HEAD, Head
from raftlog.node.core.archive.catalog import Catalog
from raftlog.node.core.archive.envelope import pack, seal, unpack
from raftlog.node.core.archive.objects import MANIFEST
from raftlog.node.core.archive.progress import PROGRESS, Progress
from raftlog.node.core.archive.state import DELETED, STATES
from raftlog.node.storage.archive.archived_cluster import note_keys
from raftlog.node.storage.stores.limits import FIRST_BYTES, get_limited
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.scenes import TOPIC, Scene, on_stage
from tests.simulation.test_archived_backups import INTERVAL_S, put
from tests.simulation.test_restore_plans import surveyed

NESTED = b"\x81\xa1z" + b"\x91" * 100_000 + b"\x00"


async def add_topic(scene: Scene, name: str) -> None:
    await scene.ask_anyone(
        ApiKey.CREATE_TOPICS,
        {"topics": [{"name": name, "num_partitions": 1, "replication_factor": 1}], "timeout": 5000},
    )
    await put(scene, b"key", b"value", name)


async def delete_topics(scene: Scene, *names: str) -> None:
    await asyncio.sleep(INTERVAL_S)
    await scene.ask_anyone(
        ApiKey.DELETE_TOPICS, {"topics": [{"name": name} for name in names], "timeout": 9000}
    )
    await asyncio.sleep(INTERVAL_S)


@on_stage()
async def test_a_restore_names_each_object_that_is_huge_nested_or_out_of_range(
    scene: Scene, tmp_path: Path
) -> None:
    await scene.create()
    await scene.write(1)
    for name in ("plain", "gone"):
        await add_topic(scene, name)
    await delete_topics(scene, "gone")
    scene.store.set_fault(
        StoreFault.DOWN, only=lambda method, _: method in ("put", "create", "delete")
    )
    await asyncio.sleep(1)
    objects = scene.store.objects
    client = type(scene.store.client())
    kinds = (
        (STATES, ""),
        (DELETED, ""),
        (PROGRESS, ""),
        (BACKUPS + "plain", HEAD),
        (BACKUPS + "plain", MANIFEST),
        (TOPIC, MANIFEST),
    )
    keys = [
        max(key for key in objects if key.startswith(prefix) and key.endswith(suffix))
        for prefix, suffix in kinds
    ]
    newest, note, progress, head, _, _ = keys

    async def said(key: str, content: bytes) -> str:
        with mock.patch.dict(objects, {key: content}):
            try:
                survey = await surveyed(scene, tmp_path, verifies=True)
            except StoreError as error:
                return str(error)
        return " ".join(
            [
                *survey.losses,
                *survey.notices,
                *(notice for each in survey.all() for notice in each.notices),
            ]
        )

    with mock.patch.object(client, "size", return_value=2**32):
        for key in keys:
            assert f"{key} in the archive is damaged: it has {2**32} bytes" in await said(
                key, bytes(FIRST_BYTES)
            )
    for key in (progress, head):
        assert f"{key} in the archive is damaged" in await said(key, seal(NESTED, version=1))
    for key in (newest, note):
        assert f"{key} in the archive can't be read" in await said(
            key, seal(zlib.compress(struct.pack(">I", len(NESTED)) + NESTED), version=1)
        )
        with mock.patch.object(state, "ITEM_BYTES_MAX", 2**18):
            assert "its content is too large" in await said(
                key, seal(zlib.compress(b"\xff" * 2**19), version=1)
            )
    with (
        mock.patch.dict(objects, {note: b""}),
        pytest.raises(InvalidArgument, match=f"{note} in the archive is damaged"),
    ):
        await surveyed(scene, tmp_path, "gone")
    assert head in await said(
        head, replace(unpack(head, objects[head], Head, version=1), end_offset=10**19).encode()
    )
    old = unpack(progress, objects[progress], Progress, version=1)
    assert progress in await said(
        progress,
        pack(
            replace(old, entries=[replace(each, start_offset=10**19) for each in old.entries]),
            version=1,
        ),
    )
    scene.store.set_fault(None)


@on_stage()
async def test_a_large_object_within_its_limit_is_read_whole(scene: Scene) -> None:
    scene.store.objects["large"] = content = bytes(FIRST_BYTES + 1)
    assert await get_limited(scene.store.client(), "large", len(content)) == content
    with pytest.raises(ObjectDamaged):
        await get_limited(scene.store.client(), "large", len(content) - 1)


@on_stage()
async def test_a_snapshot_that_is_huge_or_senseless_is_dropped(scene: Scene) -> None:
    await scene.create()
    await scene.write(1)
    await scene.until_uploaded()
    topic = scene.archive_manager().archive.topic
    body = at_once(topic.catalog.to_snapshot())[:-4] + b"\0\0"
    with pytest.raises(ValueError, match="damaged"):
        at_once(Catalog.from_snapshot(body + struct.pack(">I", zlib.crc32(body))))
    await topic.snapshots.save(topic.catalog)
    assert (await topic.snapshots.load()).partitions
    with mock.patch.object(snapshots, "CLUSTER_BYTES_MAX", 10):
        assert not (await topic.snapshots.load()).partitions


@on_stage(archive_deleted_topics_retention_ms=5000)
async def test_a_purge_that_fails_holds_up_no_other(scene: Scene) -> None:
    names = [f"gone{number}" for number in range(6)]
    for name in names:
        await add_topic(scene, name)
    await delete_topics(scene, *names)
    keys = await note_keys(scene.store.client())
    failing = [each.hex for each in list(keys)[:5]]
    scene.store.set_fault(
        StoreFault.DOWN, only=lambda method, key: method == "put" and key.endswith(tuple(failing))
    )
    # The one that works comes last.
    with mock.patch("raftlog.node.broker.archive.deleted_topics.note_keys", return_value=keys):
        await scene.until(
            lambda: (
                sum(key.startswith(DELETED) for key in scene.store.objects) == 5
                and scene.archive_manager(1).archive.problems
            )
        )


@pytest.mark.parametrize(
    "target",
    [
        "uploads.Uploads.upload_all",
        "partition_backup.PartitionBackup.step",
        "claim.Claim.own_link",
        "metadata_topic.MetadataTopic._read_all",
        "progress.ProgressWriter.write",
        "deleted_topics.DeletedTopics._look_at_all",
    ],
)
@on_stage()
async def test_an_unexpected_error_is_shown_and_logged_once(scene: Scene, target: str) -> None:
    def shown() -> list[Any]:
        return [
            each
            for each in at_once(report(scene.archive_manager())).problems
            if each.kind == UNEXPECTED
        ]

    await scene.create()
    with mock.patch(f"raftlog.node.broker.archive.{target}", side_effect=KeyError("bug")) as broken:
        await scene.write(1)
        await add_topic(scene, "plain")
        await scene.until(lambda: broken.call_count > 10)
        assert {each.error for each in shown()} == {"unexpected KeyError: 'bug'"}
    logged = [line for line in scene.cluster.failures if "begins again" in line]
    assert len(logged) == len(shown())
    for line in logged:
        scene.cluster.failures.remove(line)
    await scene.until_uploaded()
    with mock.patch.object(unexpected, "SHOWN_MS", 1000):
        await scene.until(lambda: not shown())
