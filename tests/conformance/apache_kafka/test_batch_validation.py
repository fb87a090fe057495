"""Apache Kafka 4.4 and raftlog accept the same batches, except those that mislead consumers."""

from __future__ import annotations

import gzip
import random
from pathlib import Path
from typing import Any

import pytest

from raftlog import Admin
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.compression import Compression, compress
from raftlog.testing import Cluster
from tests import odd_batches
from tests.kafka_node import running_kafka
from tests.odd_batches import (
    ACCEPTED,
    BADLY_COMPRESSED,
    GOOD,
    GZIP,
    MISLEADING,
    REFUSED,
    batch_of,
    record_of_length,
)
from tests.seeds import SEED, sized
from tests.waiting import eventually

LIMIT = {"max.decompressed.message.bytes": "1000"}
# By the codec, and by the length that the record states.
AROUND_LIMIT = {
    (codec, size): batch_of(compress(record_of_length(size), codec), codec, count=1)
    for codec in Compression
    for size in (1000, 1001, 100_000)
}


def answers(
    address: str, batches: dict[Any, bytes], topic: str = "odd", configs: dict | None = None
) -> dict[Any, ErrorCode]:
    with Admin(address, timeout_s=60) as admin:
        admin.create_topic(topic, partitions=1, configs=configs or {})
    eventually(lambda: odd_batches.produce(address, topic, GOOD) == [ErrorCode.none])
    return {
        name: ErrorCode(*odd_batches.produce(address, topic, batch))
        for name, batch in batches.items()
    }


@pytest.mark.long
@pytest.mark.seeded
def test_a_batch_gets_kafkas_answer(tmp_path: Path) -> None:
    batches = ACCEPTED | REFUSED
    misleading = set(MISLEADING)
    pairs = []
    rng = random.Random(SEED)
    for _ in range(sized(ci=150, soak=600)):
        content, count = odd_batches.mutated_records(rng)
        pair = {
            f"{count} plain {content.hex()}": batch_of(content, count=count),
            f"{count} gzip {content.hex()}": batch_of(gzip.compress(content), GZIP, count=count),
        }
        batches |= pair
        pairs.append(pair)
        try:
            odd_batches.parsed(content, count, offsets=True)
        except ValueError:  # Kafka also overlooks some lengths that other clients can't read.
            misleading.update(pair)
    with running_kafka(tmp_path) as address:
        kafka = answers(address, batches)
        limited = answers(address, AROUND_LIMIT, "limited", LIMIT)
    with Cluster(1) as cluster:
        ours = answers(cluster.bootstrap_servers, batches)
        assert answers(cluster.bootstrap_servers, AROUND_LIMIT, "limited", LIMIT) == limited
    assert limited == {
        (codec, size): ErrorCode.invalid_record if codec and size > 1000 else ErrorCode.none
        for codec, size in AROUND_LIMIT
    }

    # Kafka checks lengths only without compression, and offsets only with it. raftlog checks both.
    misleading.update(name for pair in pairs if any(map(kafka.get, pair)) for name in pair)
    assert [name for name in misleading if not ours[name]] == []

    # Kafka has no error code for an exception that it does not expect, as from a codec.
    documented = (ErrorCode.unknown_server_error, ErrorCode.invalid_record)
    differences = {
        name: (kafka[name], ours[name])
        for name in batches
        if kafka[name] != ours[name] and (kafka[name] or name not in misleading)
    }
    assert not {name: codes for name, codes in differences.items() if codes != documented}
    assert [name for name in ACCEPTED | MISLEADING if kafka[name]] == []
    assert differences.keys() & REFUSED.keys() == BADLY_COMPRESSED.keys()
