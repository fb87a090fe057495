"""Our own Fetch, with batches that grow a lot when they are unpacked."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from raftlog.client.errors import ClientError
from raftlog.ids import TopicPartition
from raftlog.protocol.batches import Compression, Record, encode_batch
from raftlog.records import fetching

PARTITION = TopicPartition("t", 0)
BROKERS: Any = SimpleNamespace(leaders=lambda _topics: {})


def batch(offset: int, *values: bytes, control: bool = False) -> bytes:
    return encode_batch([Record(0, 7, None, value) for value in values], base_offset=offset, compression=Compression.ZSTD, control=control)


def test_a_batch_is_unpacked_only_if_it_is_wanted_and_small_enough(monkeypatch: pytest.MonkeyPatch) -> None:
    data = batch(0, b"a", b"b") + batch(2, b"", control=True) + batch(3, b"c") + batch(4, bytes(200_000))
    monkeypatch.setattr(fetching, "fetch", lambda *_, **__: {PARTITION: data})
    monkeypatch.setattr(fetching, "UNPACKED_BYTES_MAX", 100_000)
    assert [record.value for record in fetching.read_windows(BROKERS, {PARTITION: (1, 4)})] == [b"b", b"c"]
    with pytest.raises(ClientError, match=r"t-0: the batch at offset 4 has more than .* raftlog consume .*--offset 4"):
        list(fetching.read_windows(BROKERS, {PARTITION: (0, 5)}))


@pytest.mark.parametrize(("size_bytes", "grows"), [(100, False), (200_000, True)])
def test_consume_notices_records_that_grow_much(monkeypatch: pytest.MonkeyPatch, size_bytes: int, grows: bool) -> None:
    monkeypatch.setattr(fetching, "fetch", lambda *_, **__: {PARTITION: batch(0, bytes(size_bytes))})
    assert fetching.grows_much(BROKERS, {PARTITION: 0}) is grows
