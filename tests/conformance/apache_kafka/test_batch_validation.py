"""Apache Kafka 4.4 and raftlog accept the same batches, except those that mislead consumers."""

from __future__ import annotations

import gzip
import random
from pathlib import Path

import pytest

from raftlog import Admin
from raftlog.base.errors import ErrorCode
from raftlog.testing import Cluster
from tests import odd_batches
from tests.kafka_node import running_kafka
from tests.odd_batches import ACCEPTED, BADLY_COMPRESSED, GOOD, GZIP, MISLEADING, REFUSED, batch_of
from tests.seeds import SEED, sized
from tests.waiting import eventually


def answers(address: str, batches: dict[str, bytes]) -> dict[str, ErrorCode]:
    with Admin(address, timeout_s=60) as admin:
        admin.create_topic("odd", partitions=1)
    eventually(lambda: odd_batches.produce(address, "odd", GOOD) == [ErrorCode.none])
    return {
        name: ErrorCode(*odd_batches.produce(address, "odd", batch))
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
    with Cluster(1) as cluster:
        ours = answers(cluster.bootstrap_servers, batches)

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
