"""Random logs with transactions, compaction and gaps, and what a reader must get from them."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import (
    DELETE_HORIZON,
    HEADER_BYTES,
    Compression,
    Record,
    build_batch,
    encode_batch,
    parse_header,
    varint,
)
from raftlog.base.protocol.compression import compress
from raftlog.clients.records.batch_fetcher.unpacking import Batches

KEY = TopicPartition("orders", 0)
TIME_MS = 1_700_000_000_000
GAPS = (1, 7, 2**31 - 2, 2**31 - 1, 2**31, 5_000_000_000)


@dataclass
class RandomLog:
    """`records` are the committed ones. `removed_offset` is the last that compaction removed."""

    batches: list[bytes] = field(default_factory=list)
    aborted: list[tuple[int, int]] = field(default_factory=list)
    records: list[Record] = field(default_factory=list)
    end_offset: int = 0
    removed_offset: int = -1

    def fetched(self, offset: int) -> Batches:
        """Return all that a broker sends for an offset."""
        data = b"".join(each for each in self.batches if parse_header(each).end_offset > offset)
        starts = [
            (first, producer_id)
            for first, producer_id in self.aborted
            if self._marker_after(first, producer_id) >= offset
        ]
        return Batches(KEY, data, offset, aborted=starts)

    def _marker_after(self, offset: int, producer_id: int) -> int:
        markers = (header for header in map(parse_header, self.batches) if header.is_control)
        own = (each.base_offset for each in markers if each.producer_id == producer_id)
        return next(marker for marker in own if marker > offset)


def records_in(data: bytes) -> list[Record]:
    found = Batches(KEY, data, 0).checked()
    return [
        Record(each.offset, each.timestamp_ms, each.key, each.value, tuple(each.headers))
        for each in found
    ]


def random_log(rng: random.Random) -> RandomLog:
    log = RandomLog()
    is_compacted = rng.random() < 0.7
    commits: dict[int, bool] = {}  # How the open transaction of each producer will end.
    for _ in range(rng.randint(1, 25)):
        if is_compacted and rng.random() < 0.2:
            log.end_offset += rng.choice(GAPS)
            log.removed_offset = log.end_offset - 1
        producer_id = rng.choice((-1, 1, 2, 3))  # 1 is idempotent, and 2 and 3 are transactional.
        if producer_id in commits and rng.random() < 0.5:
            _add_marker(log, producer_id, commits.pop(producer_id))
            continue
        if producer_id > 1 and producer_id not in commits:
            commits[producer_id] = rng.random() < 0.5
            if not commits[producer_id]:
                log.aborted.append((log.end_offset, producer_id))
        records = _add_batch(log, rng, producer_id, is_compacted=is_compacted)
        if commits.get(producer_id, True):
            log.records += records
    for producer_id, is_commit in commits.items():
        _add_marker(log, producer_id, is_commit)
    return log


def _add_marker(log: RandomLog, producer_id: int, is_commit: bool) -> None:
    marker = Record(0, TIME_MS, bytes([0, 0, 0, is_commit]), bytes(6))
    kind = {"producer_id": producer_id, "control": True, "transactional": True}
    log.batches.append(encode_batch([marker], base_offset=log.end_offset, leader_epoch=0, **kind))
    log.end_offset += 1


def _add_batch(
    log: RandomLog, rng: random.Random, producer_id: int, *, is_compacted: bool
) -> list[Record]:
    offsets = range(log.end_offset, log.end_offset + rng.choice((1, 2, 5, 70)))
    records = [
        Record(
            offset,
            TIME_MS + rng.randint(-100_000, 100_000),
            rng.choice((None, b"", b"key")),
            rng.choice((None, rng.randbytes(rng.randrange(200)))),
            rng.choice(((), (("a", b"1"), ("b", None)))),
        )
        for offset in offsets
    ]
    append_ms = rng.choice((None, None, TIME_MS))
    whole = encode_batch(
        records,
        base_offset=offsets.start,
        leader_epoch=0,
        producer_id=producer_id,
        transactional=producer_id > 1,
        log_append_time_ms=append_ms,
    )
    header = parse_header(whole)
    if is_compacted and rng.random() < 0.5:
        records = [record for record in records if rng.random() < 0.6]
    if len(records) < len(offsets):
        log.removed_offset = offsets[-1]
    if is_compacted and records and rng.random() < 0.4:
        header = header._replace(
            attributes=header.attributes | DELETE_HORIZON, base_timestamp_ms=TIME_MS + 86_400_000
        )

    content = b"".join(_encoded(each, offsets.start, header.base_timestamp_ms) for each in records)
    compression = rng.choice(list(Compression)) if records else Compression.NONE
    header = header._replace(record_count=len(records))
    log.batches.append(build_batch(header, compress(content, compression), compression=compression))
    log.end_offset = offsets.stop
    return [each._replace(timestamp_ms=append_ms or each.timestamp_ms) for each in records]


def _encoded(record: Record, base_offset: int, base_ms: int) -> bytes:
    alone = encode_batch([record])[HEADER_BYTES:]
    length_bytes = 2 if alone[0] & 0x80 else 1
    rest = alone[length_bytes + 3 :]  # After the attributes and two deltas of zero.
    deltas = varint(record.timestamp_ms - base_ms) + varint(record.offset - base_offset)
    body = b"\x00" + deltas + rest
    return varint(len(body)) + body
