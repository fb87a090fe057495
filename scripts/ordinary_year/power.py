"""Ends processes as a power cut does, and checks the cluster before any client writes again.

It reads the cluster with librdkafka.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Mapping
from typing import Final

import psutil
from confluent_kafka import Consumer, TopicPartition

from tests.waiting import PATIENCE, WAIT_S, GaveUp, eventually

from .answers import TopicReader

# A new leader shows its last records only when its followers have fetched.
CATCH_UP_S: Final = 20 * PATIENCE


def check_acknowledged(settings: Mapping[str, str], ids: set[str]) -> None:
    """The orders and clicks with these ids must exist. Raises AssertionError."""
    reader = TopicReader(settings, timeout_s=WAIT_S, topics=("orders", "clicks"))

    def lost() -> set[str]:
        eventually(reader.read, "the ends of the topics")
        return ids - {json.loads(text)["id"] for one in reader.values.values() for text in one}

    with contextlib.closing(reader):
        with contextlib.suppress(GaveUp):
            eventually(lambda: not lost(), timeout_s=CATCH_UP_S)
        missing = lost()
    assert not missing, f"{len(missing)} acknowledged records are lost, such as {min(missing)}"


def check_position(settings: Mapping[str, str], group: str) -> None:
    """A group must not be beyond the end of `orders`, or it would skip new ones."""
    # With read_committed, an open transaction would keep its offsets from being read.
    own = {"group.id": group, "isolation.level": "read_uncommitted"}
    with contextlib.closing(Consumer({**settings, **own})) as consumer:
        numbers = consumer.list_topics("orders", WAIT_S).topics["orders"].partitions
        partitions = [TopicPartition("orders", number) for number in numbers]
        for position in consumer.committed(partitions, WAIT_S):
            _, end = consumer.get_watermark_offsets(position, WAIT_S)
            assert position.offset <= end, (
                f"group {group} is at offset {position.offset} of orders-{position.partition}, "
                f"which ends at {end}"
            )


def kill_at_once(
    processes: list[psutil.Process], *, meanwhile: Callable[[], None] = lambda: None
) -> None:
    """Stop all first, so that none can react to the end of another."""
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.suspend()
    for process in reversed(processes):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    meanwhile()
    eventually(lambda: not any(map(_has_threads, processes)), "the processes to end")


def _has_threads(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1
    return False
