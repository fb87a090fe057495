"""Checks what a restore would make of a simulated store.

The restore surveys the store, and its logs are compared with the committed batches.
"""

from __future__ import annotations

import tempfile
import uuid
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.ids import REMOTE_METADATA_TOPIC, TopicPartition
from raftlog.ops.restore.partitions import RestoredPartition
from raftlog.ops.restore.plan import make_plan
from raftlog.ops.restore.survey import Surveyor
from raftlog.ops.restore.topics import Selection, own_topic
from raftlog.testing.simulation.memory_store import MemoryStore
from tests.simulation.cluster.archive.stored import (
    FINISHED,
    Batch,
    batches_in,
    segments_in,
    states_in,
)


class RestoredLog(NamedTuple):
    """`batches` has all that a consumer could get.

    If segments disagree, several have one offset.
    """

    start: int
    end: int
    batches: list[Batch]
    restore_point_end: int | None


class Backup(NamedTuple):
    logs: dict[TopicPartition, RestoredLog]
    losses: list[str]


async def read_backup(
    store: MemoryStore, settings: Settings, *, deleted: Sequence[str] = ()
) -> Backup:
    """Return what a restore would give now. It reads a copy of the store, which has no faults."""
    frozen = MemoryStore()
    frozen.objects = dict(store.objects)
    frozen.delay_s = 0
    with tempfile.TemporaryDirectory() as folder:
        selection = Selection(deleted=deleted)
        survey = await Surveyor(
            frozen.client(),
            Path(folder),
            selection,
            settings,
            node_count=1,
            keeps_all=True,
            on_progress=lambda _: None,
        ).survey()
        plan = make_plan(
            survey,
            own_topic(REMOTE_METADATA_TOPIC, uuid.UUID(int=9), settings, node_count=1),
            now_ms=0,
            generation=1,
        )
        catalog = b"".join(
            batch
            for log in plan.logs
            if log.name.topic == REMOTE_METADATA_TOPIC
            for batch in log.appended
        )
        finished = {
            segment_id
            for batch in batches_in(catalog)
            for segment_id, state in states_in(batch)
            if state == FINISHED
        }
        logs = {
            TopicPartition(each.name.topic, each.name.partition): _log_of(
                each, frozen.objects, finished
            )
            for each in survey.all()
        }
    return Backup(logs, survey.losses)


def _log_of(
    partition: RestoredPartition, objects: Mapping[str, bytes], finished: set[bytes]
) -> RestoredLog:
    batches = {batch for content in partition.batches for batch in batches_in(content)}
    if (lineage := partition.lineage) is not None:
        segments = segments_in(objects, partition.name.topic, partition.name.partition)
        remote = (
            batch
            for segment_id in segments.keys() & finished
            for batch in batches_in(segments[segment_id]["log"])
        )
        batches |= {
            batch
            for batch in remote
            if batch.end <= lineage.last.end_offset
            and lineage.epochs.epoch_at(batch.end - 1) == batch.epoch
        }
    return RestoredLog(
        partition.start_offset,
        partition.end_offset,
        sorted(batch for batch in batches if batch.end > partition.start_offset),
        partition.restore_point_end,
    )


def differences(
    backup: Backup,
    committed: Mapping[TopicPartition, Sequence[Batch]],
    starts: Mapping[TopicPartition, int],
) -> Iterator[str]:
    """Say how a backup differs from the logs, whose leaders begin at `starts`."""
    yield from backup.losses
    for name, start in starts.items():
        found = backup.logs.get(name)
        expected = [batch for batch in committed[name] if batch.end > start]
        end = committed[name][-1].end if committed[name] else 0
        if found is None:
            yield f"a restore lacks {name}"
        elif (found.start, found.end) != (start, end):
            yield (
                f"a restore gives {name} from {found.start} to {found.end}, "
                f"not from {start} to {end}"
            )
        elif found.batches != expected:
            yield (
                f"a restore of {name} lacks or adds the batch "
                f"{min(set(found.batches) ^ set(expected))[:3]}"
            )
