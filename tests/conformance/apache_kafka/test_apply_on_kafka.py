"""`raftlog apply` on Apache Kafka, with SCRAM and the standard authorizer."""

from __future__ import annotations

from pathlib import Path

from raftlog import Admin
from raftlog.ops.apply.file_parser import parse_file
from raftlog.ops.local.ports import free_ports
from tests.in_process import outcome_of, run_here
from tests.kafka_node import running_kafka
from tests.waiting import eventually

MODULE = "org.apache.kafka.common.security"
FIRST = """
[topics]
orders = { partitions = 2, retention.ms = "30d", min.cleanable.dirty.ratio = 0.5 }
"ref.prices" = { partitions = 1, cleanup.policy = ["compact", "delete"] }
[users.shop]
allow.write = { topic = "orders" }
allow.read = [{ topic = "ref.*" }, { group = "a*", pattern = "literal", host = "10.0.0.1" }]
quotas = { producer_byte_rate = "10MiB" }
[users."Group:audit"]
deny.all = { cluster = true, pattern = "literal" }
[client-ids]
"*" = { request_percentage = 50.5 }
"""


def test_a_file_is_applied_changed_and_exported(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    settings = (
        f"listeners=PLAINTEXT://{{broker}},CONTROLLER://{{controller}},SASL://127.0.0.1:{port}\n"
        "listener.security.protocol.map=PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,"
        "SASL:SASL_PLAINTEXT\nsasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512\n"
        f"listener.name.sasl.plain.sasl.jaas.config={MODULE}.plain.PlainLoginModule required "
        'user_root="pw";\nlistener.name.sasl.scram-sha-512.sasl.jaas.config='
        f"{MODULE}.scram.ScramLoginModule required;\n"
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n"
        "super.users=User:root;User:ANONYMOUS\n"
    )
    root = {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": "root",
        "sasl.password": "pw",
    }
    second = FIRST.replace('partitions = 2, retention.ms = "30d"', "partitions = 3")
    second = second.replace('"a*"', '"b*"').replace("producer_byte", "consumer_byte")
    path = tmp_path / "cluster.toml"
    with (
        running_kafka(tmp_path, settings),
        Admin(f"127.0.0.1:{port}", client_config=root, timeout_s=60) as admin,
    ):
        for text in (FIRST, second):
            path.write_text(text, encoding="utf-8")
            result = admin.apply(path, logins=tmp_path, force=True)
            assert not admin.apply(path, validate_only=True).differs
            assert parse_file(admin.export(), "").definition == parse_file(text, "").definition

            as_shop = ("--client-config", str(tmp_path / "shop.conf"))
            eventually(lambda: outcome_of("topics", "list", *as_shop)[0] == 0)  # noqa: B023
            run_here("produce", "orders", *as_shop, stdin="an order\n")
        # Without its own retention, the topic has Kafka's seven days.
        assert "- topic orders: retention.ms=30d" in map(str, result.changes)
