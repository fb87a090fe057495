"""Ask Apache Kafka all requests of cases.py, and write its answers to kafka.json.

Needs java and mvn.

Run in tests/conformance: PYTHONPATH=.:../../scripts python -m authorization.record [JARS]
JARS is the class path of Kafka's jars. Default: they are downloaded.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import HOST, Node

from authorization.asking import ANSWERS, USERS, answers, user
from authorization.cases import CASES
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.network.listener import OsNetwork
from raftlog.node.network.peers import PeerConnection
from raftlog.ops.local.ports import free_ports

PASSWORD: Final = "secret"
TIMEOUT_MS: Final = 30_000
SETTINGS: Final = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS;User:admin",
    "controller.listener.names": "CONTROLLER,CONTROLLERSASL",
    "listener.security.protocol.map": (
        "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,"
        "CLIENTSASL:SASL_PLAINTEXT,CONTROLLERSASL:SASL_PLAINTEXT"
    ),
    "sasl.enabled.mechanisms": "PLAIN",
    "transaction.state.log.replication.factor": "1",
    "transaction.state.log.min.isr": "1",
    "offsets.topic.num.partitions": "1",
    "transaction.state.log.num.partitions": "1",
    "share.coordinator.state.topic.replication.factor": "1",
    "share.coordinator.state.topic.min.isr": "1",
    "share.coordinator.state.topic.num.partitions": "1",
}


class SaslCluster(KafkaCluster):
    """One node with two more listeners, on which clients log in by name."""

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        self.client_port, self.controller_port = free_ports(2)
        users = ["admin", *(user(case, rights) for case in CASES for rights in USERS)]
        login = " ".join(f'user_{name}="{PASSWORD}"' for name in users)
        module = f"org.apache.kafka.common.security.plain.PlainLoginModule required {login};"
        more = (
            f"CLIENTSASL://{HOST}:{self.client_port},CONTROLLERSASL://{HOST}:{self.controller_port}"
        )
        own = {
            f"listener.name.{name}.plain.sasl.jaas.config": module
            for name in ("clientsasl", "controllersasl")
        }
        super().prepare(
            node,
            {**settings, **own, "listeners": f"{settings['listeners']},{more}"},
            cluster_id=cluster_id,
        )


async def ask(cluster: SaslCluster) -> dict[str, Any]:
    async def connect(name: str, to_controller: bool) -> PeerConnection:
        port = cluster.controller_port if to_controller else cluster.client_port
        peer = await PeerConnection.open(
            OsNetwork(), HOST, port, client_id="recorder", timeout_ms=TIMEOUT_MS
        )
        await peer.request(
            ApiKey.SASL_HANDSHAKE, {"mechanism": "PLAIN"}, version=1, timeout_ms=TIMEOUT_MS
        )
        login = f"\0{name}\0{PASSWORD}".encode()
        answer = await peer.request(
            ApiKey.SASL_AUTHENTICATE, {"auth_bytes": login}, version=2, timeout_ms=TIMEOUT_MS
        )
        assert not answer.error_code, answer
        return peer

    return await answers(connect)


def main() -> None:
    if len(sys.argv) > 1:
        KafkaCluster.jars = sys.argv[1]
    else:
        KafkaCluster.fetch(Path(tempfile.mkdtemp(prefix="raftlog-java-")))
    with SaslCluster(1, settings=SETTINGS) as cluster:
        cluster.start()
        cluster.wait_ready()
        found = asyncio.run(ask(cluster))
    ANSWERS.write_text(json.dumps(found, indent=1, sort_keys=True) + "\n", encoding="utf-8")
    print(f"{len(found)} answers", file=sys.stderr)


if __name__ == "__main__":
    main()
