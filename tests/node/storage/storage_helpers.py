"""Helpers for storage tests: a clock, configs and batches."""

from __future__ import annotations

import asyncio
import dataclasses
import uuid
from collections.abc import Coroutine
from typing import Any

from raftlog.base.config.kafka_defaults import KAFKA_BEHAVIOUR
from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Clock, Files
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch, iterate_headers
from raftlog.node.storage.disk.handles import OpenFiles, PartitionDirectory
from raftlog.node.storage.log.appending import Appended, AppendOrigin
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.recovery_bounds import RecoveryBounds

T0 = 1_700_000_000_000
NAME = TopicPartition("flights", 3)
TOPIC_ID = uuid.UUID(int=0xF11647)


class ManualClock(Clock):
    """A clock that a test moves."""

    def __init__(self) -> None:
        self.now_ms = T0

    def wall_ms(self) -> int:
        return self.now_ms

    def monotonic_ms(self) -> int:
        return self.now_ms - T0


def settings_for(directory: str, **texts: str) -> Settings:
    base = {
        **KAFKA_BEHAVIOUR,
        "node.id": "1",
        "controller.quorum.voters": "1@127.0.0.1:2",
        "listeners": "PLAINTEXT://127.0.0.1:1,CONTROLLER://127.0.0.1:2",
    }
    return load(
        overrides={
            **base,
            "log.dirs": directory,
            **{name.replace("_", "."): text for name, text in texts.items()},
        }
    )


def config_of(**changes: Any) -> TopicConfig:
    return dataclasses.replace(TopicConfig.resolve(settings_for("/unused"), {}), **changes)


def run[Result](work: Coroutine[Any, Any, Result]) -> Result:
    return asyncio.run(work)


def batch(*values: bytes, timestamp_ms: int = T0, **arguments: Any) -> bytes:
    return encode_batch(
        [Record(0, timestamp_ms, None, value) for value in values or (b"value",)], **arguments
    )


def new_log(
    files: Files,
    directory: str = "/data/flights-3",
    *,
    clock: ManualClock | None = None,
    **config: Any,
) -> Log:
    where = PartitionDirectory(OpenFiles(files), directory)
    return Log.create(
        where,
        topic_partition=NAME,
        topic_id=TOPIC_ID,
        config=config_of(**config),
        clock=clock or ManualClock(),
    )


def open_log(
    files: Files,
    directory: str = "/data/flights-3",
    *,
    config: TopicConfig | None = None,
    clock: Clock | None = None,
    **bounds: Any,
) -> Log:
    return run(
        Log.open(
            PartitionDirectory(OpenFiles(files), directory),
            topic_partition=NAME,
            config=config or config_of(),
            clock=clock or ManualClock(),
            bounds=RecoveryBounds(**bounds),
        )
    )


def forget_seals(files: Files, directory: str = "/data/flights-3") -> None:
    """Leave a closed log as Apache Kafka would have written it."""
    for name in files.list(directory):
        if name.endswith(".raftlog-checksums"):
            files.remove(f"{directory}/{name}")


async def read_whole(log: Log, *, size_bytes_max: int = 1 << 20) -> bytes:
    """Read the whole log, in as many reads as it takes."""
    out = b""
    offset = log.local_start_offset
    while offset < log.log_end_offset:
        data = log.read(
            offset,
            size_bytes_max=size_bytes_max,
            end_offset=log.log_end_offset,
            minimum_one_batch=True,
        )
        if data is None:
            data = await log.read_cold(
                offset,
                size_bytes_max=size_bytes_max,
                end_offset=log.log_end_offset,
                minimum_one_batch=True,
            )
        assert len(data)
        out += data
        offset = last_end_offset(data)
    return out


def read_all(log: Log, *, size_bytes_max: int = 1 << 20) -> bytes:
    return run(read_whole(log, size_bytes_max=size_bytes_max))


def last_end_offset(data: Any) -> int:
    return [header.end_offset for _, header in iterate_headers(data)][-1]


def append(
    log: Log,
    records: bytes,
    *,
    epoch: int = 0,
    now_ms: int = T0,
    origin: AppendOrigin = AppendOrigin.CLIENT,
    **arguments: Any,
) -> Appended:
    return log.append_as_leader(
        records, leader_epoch=epoch, now_ms=now_ms, origin=origin, **arguments
    )


def idempotent(sequence: int, *, count: int = 1, epoch: int = 0, **arguments: object) -> bytes:
    return batch(
        *[b"v"] * count, producer_id=5, producer_epoch=epoch, base_sequence=sequence, **arguments
    )
