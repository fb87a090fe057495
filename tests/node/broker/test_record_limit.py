"""`max.decompressed.message.bytes` holds on each path that a batch can take.

tests/conformance/apache_kafka/test_batch_validation.py compares the boundary with Kafka's.
"""

from __future__ import annotations

import pytest

from raftlog import Admin
from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.compression import Compression, compress
from raftlog.testing import Cluster
from tests.odd_batches import GOOD, batch_of, produce, record_of_length
from tests.waiting import eventually

NAME = "max.decompressed.message.bytes"


@pytest.mark.parametrize("validates_all", ["true", "false"])
def test_a_compressed_record_may_be_as_large_as_the_limit(validates_all: str) -> None:
    settings = {NAME: "100", "log.validate.all.batches": validates_all}
    topics = {
        "by-broker": (100, {}),
        "converting": (100, {"compression.type": "uncompressed"}),
        "large": (100_000, {NAME: "100000"}),
        "huge": (5_000_000, {NAME: "5000000"}),
    }
    with Cluster(1, settings=settings) as cluster, Admin(cluster.bootstrap_servers) as admin:
        address = cluster.bootstrap_servers
        for topic, (limit, configs) in topics.items():
            admin.create_topic(topic, partitions=1, configs=configs)
            eventually(lambda topic=topic: produce(address, topic, GOOD) == [ErrorCode.none])
            for codec in Compression if limit < 1_000_000 else [Compression.ZSTD]:
                contents = (
                    record_of_length(limit) + record_of_length(size, 1) + record_of_length(50, 2)
                    for size in (limit, limit + 1)
                )
                fitting, larger = (batch_of(compress(each, codec), codec) for each in contents)
                refusal = ErrorCode.invalid_record if codec else ErrorCode.none
                # Later requests on a connection take the fast path.
                codes = produce(address, topic, *[larger, fitting] * 3)
                assert codes == [refusal, ErrorCode.none] * 3, (topic, codec)
