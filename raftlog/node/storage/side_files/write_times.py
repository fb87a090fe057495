"""The file `raftlog-write-times` in a log directory: when its logs had reached certain offsets.

It gives producers their age after a restart. A producer snapshot can't, because it has only the
timestamps that the producers chose. Nor can a segment's modification time: each append renews it,
and a copy may have a wrong one.

The file has a line with its version, a line of JSON for each log, and a line with the CRC-32C of
all that. It is only a hint: without it, producers are kept for one more expiration time.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from raftlog.base.ids import LeaderEpoch, Offset, TopicId
from raftlog.base.protocol.checksum import crc32c

WRITE_TIMES_FILE: Final = "raftlog-write-times"
VERSION: Final = 1
LOGS_PER_SLICE: Final = 100  # They take up to a millisecond.
_CHECKSUM_BYTES: Final = 9


class Mark(NamedTuple):
    """All batches below `end_offset` were written at or before the wall time `time_ms`.

    `leader_epoch` is that of the last of them. It differs once a truncation has replaced them.
    """

    end_offset: Offset
    leader_epoch: LeaderEpoch
    time_ms: int


type LogKey = tuple[TopicId, int]  # The id of a topic, and a partition.
_LINE: Final = msgspec.json.Decoder(tuple[TopicId, int, list[Mark]])


def format_marks(marks: Mapping[LogKey, Sequence[Mark]]) -> Generator[None, None, bytes]:
    """Return the content of the file. Works in slices."""
    lines = [b"%d\n" % VERSION]
    for number, (key, found) in enumerate(marks.items(), 1):
        lines.append(msgspec.json.encode((*key, found)) + b"\n")
        if number % LOGS_PER_SLICE == 0:
            yield
    content = b"".join(lines)
    return b"%s%08x\n" % (content, crc32c(content))


def parse_marks(content: bytes) -> Generator[None, None, dict[LogKey, list[Mark]]]:
    """Return the marks of each log. Works in slices. Raises ValueError."""
    body = content[:-_CHECKSUM_BYTES]
    if content[-_CHECKSUM_BYTES:] != b"%08x\n" % crc32c(body):
        raise ValueError("its checksum is wrong")
    version, *lines = body.splitlines()
    if int(version) != VERSION:
        raise ValueError(f"it has version {int(version)}, and this release reads {VERSION}")
    marks = {}
    for number, line in enumerate(lines, 1):
        try:
            topic_id, partition, found = _LINE.decode(line)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from None
        marks[topic_id, partition] = found
        if number % LOGS_PER_SLICE == 0:
            yield
    return marks
