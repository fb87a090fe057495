"""Check that three nodes of the installed raftlog use compiled modules, and replicate records.

Readers must use them, too.
"""

from __future__ import annotations

import sys
from typing import Final

from clusters.local_cluster import running_cluster, wait_until

from raftlog import Admin
from raftlog.base import compiled
from raftlog.base.protocol import record_fields
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.clients.connection.wire import check

TOPIC: Final = "orders"
WRITES: Final = 100


def main() -> None:
    if compiled.standalone() is record_fields:
        sys.exit("readers run the source")
    with running_cluster(3) as cluster:
        for node in cluster.nodes.values():
            if "using the compiled modules" not in node.log.read_text(encoding="utf-8"):
                sys.exit(f"node {node.node_id} runs the source; its log is {node.log}")
        with Admin(cluster.bootstrap_servers) as admin:
            admin.create_topic(TOPIC, partitions=1, replication_factor=3)
        partitions = [{"index": 0, "records": encode_batch([Record(0, 0, None, b"tea")])}]
        topics = [{"name": TOPIC, "partition_data": partitions}]
        fields = {"transactional_id": None, "acks": -1, "timeout": 10_000, "topic_data": topics}

        def write() -> bool:
            leader = cluster.nodes.get(cluster.leaders(TOPIC).get(0, -1))
            with cluster.client(leader) as client:
                for _ in range(WRITES):
                    answer = client.request(ApiKey.PRODUCE, fields, version_max=9)
                    check(answer.responses[0].partition_responses[0].error_code)
            return not cluster.under_replicated(TOPIC)

        wait_until(write, what="writes to three replicas", timeout_s=30)


if __name__ == "__main__":
    main()
