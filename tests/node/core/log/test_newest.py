"""The newest record of each key, compared with a simple implementation."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raftlog.base.errors import CorruptMessage
from raftlog.base.protocol.batches import (
    NO_PRODUCER_ID,
    Compression,
    Record,
    decode_records,
    encode_batch,
)
from raftlog.base.protocol.control_records import ControlType, control_record_key
from raftlog.base.slices import at_once
from raftlog.node.core.log.replay import same_key_batches
from raftlog.node.core.log.replay.latest_per_key import RECORDS_PER_STEP, KeyedRecord, LatestPerKey
from tests.seeds import seeds


def read(newest: LatestPerKey, log: bytes) -> int:
    """Read a part of the log. Returns the number of pauses."""
    return sum(1 for _ in newest.read(log))


@pytest.mark.parametrize("seed", seeds(50, short=10))
def test_the_survivors_are_the_last_committed_record_of_each_key(seed: int) -> None:
    rng = random.Random(seed)
    log = []
    offset = 0
    open_transactions: dict[int, list[KeyedRecord]] = {}
    committed: list[KeyedRecord] = []
    for _ in range(80):
        producer_id = rng.choice((NO_PRODUCER_ID, NO_PRODUCER_ID, 1, 2, 3))
        identity: Any = {
            "base_offset": offset,
            "producer_id": producer_id,
            "transactional": producer_id != NO_PRODUCER_ID,
        }
        if producer_id != NO_PRODUCER_ID and rng.random() < 0.4:
            kind = rng.choice((ControlType.COMMIT, ControlType.ABORT))
            log.append(
                encode_batch(
                    [Record(0, 0, control_record_key(kind), b"")], control=True, **identity
                )
            )
            ended = open_transactions.pop(producer_id, [])
            committed += ended if kind is ControlType.COMMIT else []
            offset += 1
            continue
        records = [
            Record(
                0,
                rng.choice((5, 10**12)),
                bytes(rng.randrange(4) * (1, 90)[rng.random() < 0.3]),
                rng.choice((None, b"", b"v" * 9, b"w" * 200)),
            )
            for _ in range(rng.choice((1, 1, 1, 2, 100)))
        ]
        log.append(
            encode_batch(
                records,
                compression=rng.choice((Compression.NONE, Compression.NONE, Compression.LZ4)),
                **identity,
            )
        )
        written = (
            committed
            if producer_id == NO_PRODUCER_ID
            else open_transactions.setdefault(producer_id, [])
        )
        written += [
            KeyedRecord(offset + index, record.key or b"", record.value, producer_id)
            for index, record in enumerate(records)
        ]
        offset += len(records) + rng.choice((0, 0, 7))  # Compaction leaves gaps.

    newest = LatestPerKey()
    middle = rng.randrange(len(log))
    pauses = read(newest, b"".join(log[:middle])) + read(newest, b"".join(log[middle:]))
    at_once(newest.finish())

    def last(records: list[KeyedRecord]) -> list[KeyedRecord]:
        return list({record.key: record for record in sorted(records)}.values())

    assert sorted(newest.survivors()) == sorted(
        KeyedRecord(record.offset, record.key, record.value) for record in last(committed)
    )
    assert sorted(newest.pending()) == sorted(
        record for records in open_transactions.values() for record in last(records)
    )
    assert newest.seen_count == len(decode_records(b"".join(log)))
    assert pauses >= newest.seen_count // RECORDS_PER_STEP - 1


@pytest.mark.parametrize("seed", seeds(50, short=10))
def test_batches_that_repeat_keys_leave_the_same_records_in_the_same_order(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keys and values have the same few sizes and bytes, so that batches of one length have their
    keys in different places.
    """
    rng = random.Random(seed)
    monkeypatch.setattr(same_key_batches, "LEARNED_BYTES_MAX", rng.choice((500, 2**20)))
    words = [b"a", b"b", b"aa", b"ab", b"\x02a"]
    kinds = [
        [(rng.choice(words), rng.randrange(3)) for _ in range(rng.randrange(1, 4))]
        for _ in range(25)
    ]
    newest = LatestPerKey()
    offset = 0
    last: dict[bytes, KeyedRecord] = {}
    for _ in range(20):
        part = b""
        for kind in rng.choices(kinds, k=30):
            records = [
                Record(0, 0, key, rng.randbytes(size) or rng.choice((None, b"")))
                for key, size in kind
            ]
            part += encode_batch(
                records,
                base_offset=offset,
                compression=Compression.LZ4 if rng.random() < 0.1 else Compression.NONE,
            )
            for (key, _), record in zip(kind, records, strict=True):
                last[key] = KeyedRecord(offset, key, record.value)
                offset += 1
        read(newest, part)
        assert newest.end_offset == newest.seen_count == offset
    assert newest._repeats.last()
    at_once(newest.finish())
    assert list(newest.survivors()) == sorted(last.values())


@pytest.mark.parametrize(
    "length", [*range(1, 12), RECORDS_PER_STEP + 2, 3 * RECORDS_PER_STEP], ids="length={}".format
)
@pytest.mark.parametrize(
    ("key", "value", "options"),
    [
        (b"new", b"other", {}),
        (b"k 0", b"longer", {}),
        (b"k 0", b"other", {"transactional": True, "producer_id": 1}),
    ],
    ids=["key", "size", "attributes"],
)
def test_a_run_of_repeats_ends_at_a_batch_that_differs(
    length: int, key: bytes, value: bytes, options: Any
) -> None:
    records = [
        KeyedRecord(offset, b"k %d" % (offset % 2), b"%05d" % offset)
        for offset in range(length + 8)
    ]
    records[length] = KeyedRecord(length, key, value, options.get("producer_id", NO_PRODUCER_ID))
    batches = [
        encode_batch(
            [Record(0, 0, one.key, one.value)],
            base_offset=one.offset,
            **(options if one.offset == length else {}),
        )
        for one in records
    ]
    for end in (length + 1, len(records)):
        newest = LatestPerKey()
        read(newest, b"".join(batches[:end]))
        at_once(newest.finish())
        assert newest.end_offset == newest.seen_count == end
        assert sorted([*newest.survivors(), *newest.pending()]) == sorted(
            {(one.key, one.producer_id): one for one in records[:end]}.values()
        )


@pytest.mark.parametrize("count", [4, 5, 20], ids="count={}".format)
def test_a_repeat_that_is_cut_short_is_refused(count: int) -> None:
    batch = encode_batch([Record(0, 0, b"key", b"value")])
    with pytest.raises(CorruptMessage):
        read(LatestPerKey(), batch * count + batch[:-1])


def test_a_damaged_batch_is_refused_and_what_was_read_before_stays() -> None:
    batch = encode_batch([Record(0, 0, b"key", b"value")])
    for damaged in (
        batch[:-1],
        batch[:65] + b"\x7e" + batch[66:],
        batch[:61] + b"\x01" + batch[62:],
        batch[:8] + b"\xff" * 4 + batch[12:],
    ):
        newest = LatestPerKey()
        with pytest.raises(CorruptMessage):
            read(newest, batch + damaged)
        assert list(newest.survivors()) == [KeyedRecord(0, b"key", b"value")]
        assert newest.end_offset == 1


def test_sizes_and_offsets_of_any_length_are_read() -> None:
    sizes = (0, 1, 50, 63, 64, 65, 8150, 8191, 8192, 8193, 20_000)
    records = [Record(0, 0, b"%d" % number, None) for number in range(8200)]
    records += [
        Record(0, 10 ** size.bit_length(), b"k" * size, b"v" * value_size)
        for size, value_size in zip(sizes, (0, *sizes), strict=False)
    ]
    newest = LatestPerKey()
    read(newest, encode_batch(records))
    assert list(newest.survivors()) == [
        KeyedRecord(offset, record.key or b"", record.value)
        for offset, record in enumerate(records)
    ]


def test_a_record_with_too_long_a_value_or_a_key_of_negative_length_is_refused() -> None:
    keyless = encode_batch([Record(0, 0, None, b"value")])
    with pytest.raises(CorruptMessage):
        read(LatestPerKey(), keyless[:65] + b"\x03" + keyless[66:])
    newest = LatestPerKey()
    batch = encode_batch([Record(0, 0, b"key", b"value")])
    read(newest, batch[:69] + b"\x0c" + batch[70:])
    with pytest.raises(CorruptMessage):
        list(newest.survivors())
