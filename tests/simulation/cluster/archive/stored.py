"""Reads batches, the keys of objects, and the records of `__remote_log_metadata`.

It knows Kafka's formats, and imports nothing of raftlog.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from tests.simulation.cluster.operating.segments import HEADER, LENGTH_END, records_in

STARTED, FINISHED, DELETING, DELETED = range(4)
KEY: Final = re.compile(r"(.+)-[\w-]{22}/(\d+)/\d{20}-([\w-]{22})\.(log|indexes|rsm-manifest)")
SUFFIXES: Final = frozenset({"log", "indexes", "rsm-manifest"})


class Batch(NamedTuple):
    start: int
    end: int
    epoch: int
    content: bytes


def batches_in(content: bytes) -> Iterator[Batch]:
    position = 0
    while position + HEADER.size <= len(content):
        start, length, epoch, _, _, _, last_delta, *_ = HEADER.unpack_from(content, position)
        yield Batch(
            start, start + last_delta + 1, epoch, content[position : position + LENGTH_END + length]
        )
        position += LENGTH_END + length


def segments_in(
    objects: Mapping[str, bytes], topic: str, partition: int
) -> dict[bytes, dict[str, bytes]]:
    """Return the objects of a partition, by the id of their segment and by their suffix."""
    found: dict[bytes, dict[str, bytes]] = {}
    for key, content in objects.items():
        if (
            key.startswith(topic)
            and (parts := KEY.fullmatch(key))
            and (parts[1], int(parts[2])) == (topic, partition)
        ):
            found.setdefault(base64.urlsafe_b64decode(parts[3] + "=="), {})[parts[4]] = content
    return found


def id_in_key(segment_id: bytes) -> str:
    return base64.urlsafe_b64encode(segment_id).decode().rstrip("=")


def states_in(batch: Batch) -> Iterator[tuple[bytes, int]]:
    """Yield the id and the new state of the segments in a batch of `__remote_log_metadata`.

    Topic names must be shorter than 127 bytes.
    """
    for _, value in records_in(batch.content):
        # After the frame, and the name, id, index and tags of the partition.
        position = 3 + value[3] + 16 + 4 + 1
        yield value[position : position + 16], STARTED if value[1] == 0 else value[-2]
