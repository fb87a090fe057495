"""`Admin`'s methods for users, ACLs, quotas and tokens, on a cluster that needs a login."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

from raftlog import Admin, ClientError, InvalidArgument, NotAuthorized, NotFound, Refused
from raftlog.base.codes import Code
from raftlog.clients.connection import wire
from raftlog.testing import Cluster
from tests.waiting import eventually

MODULE = "org.apache.kafka.common.security.{} required {};"
SETTINGS = {
    "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
    "inter.broker.listener.name": "PLAINTEXT",
    "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512",
    "sasl.mechanism.inter.broker.protocol": "PLAIN",
    "listener.name.plaintext.plain.sasl.jaas.config": MODULE.format(
        "plain.PlainLoginModule", 'username="root" password="pw" user_root="pw"'
    ),
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:root;User:ANONYMOUS",
    "delegation.token.secret.key": "secret",
}


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, SETTINGS) as started:
        yield started


def log_in(
    cluster: Cluster,
    folder: Path,
    user: str,
    password: str,
    mechanism: str = "SCRAM-SHA-512",
    options: str = "",
) -> Admin:
    module = "plain.PlainLoginModule" if mechanism == "PLAIN" else "scram.ScramLoginModule"
    login = MODULE.format(module, f'username="{user}" password="{password}"{options}')
    path = folder / f"{user}.properties"
    path.write_text(
        f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism={mechanism}\nsasl.jaas.config={login}\n"
    )
    return Admin(cluster.bootstrap_servers, client_config=path, timeout_s=60)


@pytest.fixture
def admin(cluster: Cluster, tmp_path: Path) -> Iterator[Admin]:
    with log_in(cluster, tmp_path, "root", "pw", "PLAIN") as opened:
        yield opened


def test_a_user_with_two_passwords(cluster: Cluster, admin: Admin, tmp_path: Path) -> None:
    admin.set_password("bob", password="first")
    admin.set_password("bob", password="second", mechanism="SCRAM-SHA-256", iterations=5000)
    bob = admin.describe_user("bob")
    assert {(each.mechanism, each.iterations) for each in bob.credentials} == {
        ("SCRAM-SHA-512", 4096),
        ("SCRAM-SHA-256", 5000),
    }
    assert bob in admin.list_users()
    with log_in(cluster, tmp_path, "bob", "second", "SCRAM-SHA-256") as other:
        assert other.list_topics() == []
    admin.delete_user("bob")
    with pytest.raises(NotFound, match="there is no user 'bob'"):
        admin.delete_user("bob")
    with (
        log_in(cluster, tmp_path, "bob", "first") as other,
        pytest.raises(ClientError, match="bob"),
    ):
        other.list_topics()
    with pytest.raises(InvalidArgument, match="empty"):
        admin.set_password("bob", password="")


def test_acls_decide_what_a_user_may_do(cluster: Cluster, admin: Admin, tmp_path: Path) -> None:
    admin.set_password("alice", password="pw")
    allowed = admin.create_acls("alice", operations=["create", "read"], topics="orders-*")
    (denied,) = admin.create_acls(
        "alice", operations="all", topics=["orders-secret"], permission="deny"
    )
    assert [str(acl) for acl in allowed] == [
        "allow alice to create topic orders-*",
        "allow alice to read topic orders-*",
    ]
    assert admin.list_acls(topics="orders-1") == allowed
    assert admin.list_acls(topics=[]) == []
    with log_in(cluster, tmp_path, "alice", "pw") as alice:
        assert alice.create_topic("orders-1")
        for refused in (
            lambda: alice.create_topic("orders-secret"),
            lambda: alice.delete_topic("orders-1"),
            alice.list_acls,
        ):
            with pytest.raises(NotAuthorized):
                refused()
    with pytest.raises(InvalidArgument):
        admin.delete_acls()
    assert (
        admin.delete_acls("alice", topics=[])
        == admin.delete_acls("alice", operations=[])
        == admin.delete_acls(topics="orders-1")
        == []
    )
    assert admin.delete_acls("alice", operations="read") == allowed[1:]
    assert admin.delete_acls("alice", permission="deny", host="*") == [denied]
    assert admin.list_acls("User:alice") == allowed[:1]


def test_quotas(admin: Admin) -> None:
    admin.alter_quotas(
        user="alice", quotas={"producer_byte_rate": "1MiB", "request_percentage": 12.5}
    )
    admin.alter_quotas(ip="*", quotas={"connection_creation_rate": 100})
    admin.alter_quotas(user="alice", unset="producer_byte_rate", validate_only=True)
    with pytest.raises(Refused):
        admin.alter_quotas(user="alice", quotas={"nonsense": 1}, unset="producer_byte_rate")
    assert {each.name: each.value for each in admin.list_quotas(user="alice")} == {
        "producer_byte_rate": 2**20,
        "request_percentage": 12.5,
    }
    admin.alter_quotas(user="alice", unset=["producer_byte_rate", "request_percentage"])
    assert [(each.user, each.ip, each.value) for each in admin.list_quotas()] == [(None, "*", 100)]


def test_tokens(cluster: Cluster, admin: Admin, tmp_path: Path) -> None:
    token = admin.create_token(renewers="alice", lifetime_ms=timedelta(hours=1))
    assert admin.list_tokens() == [token]
    assert (token.owner, token.renewers) == ("User:root", ("User:alice",))
    assert token.secret not in repr(token)
    with log_in(
        cluster, tmp_path, token.token_id, token.secret, options=' tokenauth="true"'
    ) as program:
        assert program.create_topic("by-token", validate_only=True)
    assert admin.renew_token(token.token_id).expiry_timestamp_ms == token.max_timestamp_ms
    assert admin.delete_token(token.token_id).expiry_timestamp_ms < token.expiry_timestamp_ms
    with pytest.raises(NotFound):
        admin.renew_token(token.token_id)


def test_a_login_inside_a_running_event_loop(admin: Admin) -> None:
    async def cell() -> object:
        return admin.list_brokers()

    assert asyncio.run(cell())


def test_a_lost_response_does_not_hide_a_deletion(cluster: Cluster, admin: Admin) -> None:
    admin.set_password("dora", password="pw")
    admin.create_acls("dora", operations="read", topics="t")
    for api, delete in (
        ("DeleteAcls", admin.delete_acls),
        ("AlterUserScramCredentials", admin.delete_user),
    ):
        with (
            cluster.lose_response(api, times=1),
            pytest.raises(ClientError, match="the outcome is unknown"),
        ):
            delete("dora")


def test_a_forbidden_topic_is_not_called_missing(
    cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    admin.create_topic("hidden", partitions=1)
    admin.set_password("erik", password="pw")
    with log_in(cluster, tmp_path, "erik", "pw") as erik:
        with pytest.raises(NotAuthorized, match="topic hidden"):
            erik.list_partitions("hidden")
        for refused in (
            lambda: erik.list_producers(("hidden", 0)),
            lambda: erik.delete_records({("hidden", 0): 0}),
        ):
            with pytest.raises(NotAuthorized, match="hidden-0"):
                refused()
    with pytest.raises(NotFound):
        admin.list_producers(("hidden", 1))
    admin.delete_topic("hidden")


def test_wrong_names_are_reported(admin: Admin) -> None:
    admin.create_topic("spelt", partitions=1, configs={"retention.ms": 1000})
    assert admin.alter_configs("topic", "spelt", unset=["retention.ms", "segment.mss"]) == [
        "segment.mss"
    ]
    assert admin.describe_topic("spelt").configs == {}
    assert admin.alter_configs("topic", "spelt", unset=["retention.ms", "local.retention.ms"]) == []
    assert admin.alter_configs("group", "spelt", unset="consumer.session.timeout.ms") == []
    assert admin.alter_configs("client-metrics", "spelt", unset="interval.ms") == []
    assert admin.alter_quotas(user="spelt", unset=["producer_byte_rate", "producer_rate"]) == [
        "producer_rate"
    ]
    for nobody in ("", "User:"):
        with pytest.raises(InvalidArgument, match="the name of the user is empty"):
            admin.create_acls(nobody, operations="read", topics="spelt")
    for dry_run in (True, False):
        with pytest.raises(Refused, match="spelt-0: ") as refused:
            admin.reassign({("spelt", 0): [7]}, dry_run=dry_run)
        assert refused.value.code == Code.INVALID_REPLICA_ASSIGNMENT
    with pytest.raises(NotFound, match=r"a\\u001b\[2J"):
        admin.describe_transaction("a\x1b[2J")
    admin.delete_topic("spelt")


def test_a_reader_renews_its_login_on_the_same_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wire, "RENEWAL_SHARE", 0)
    with (
        Cluster(1, SETTINGS | {"connections.max.reauth.ms": "3600000"}) as own,
        log_in(own, tmp_path, "root", "pw", "PLAIN") as admin,
    ):
        admin.create_topic("renewed")
        admin.produce("renewed", ["a"])
        logins = []
        real = wire.WireClient._log_in
        monkeypatch.setattr(
            wire.WireClient,
            "_log_in",
            lambda client, *rest: (logins.append(client), real(client, *rest)),
        )
        assert [record.value for record in admin.consume("renewed")] == [b"a"]
    assert len(set(logins)) < len(logins)


@pytest.mark.long
def test_the_rights_for_retrying_dead_letters(
    cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    admin.create_topics(["jobs", "dlq.b"], configs={"errors.deadletterqueue.group.enable": "true"})
    configs = {"errors.deadletterqueue.topic.name": "dlq.b", "share.auto.offset.reset": "earliest"}
    admin.alter_configs("group", "b", configs=configs)
    admin.produce("jobs", ["job"])
    list(admin.consume("jobs", share_group="b", acknowledge="reject", count=1))
    eventually(lambda: list(admin.consume("dlq.b")))
    admin.set_password("ops", password="pw")
    admin.create_acls("ops", operations="read", topics=["jobs", "dlq.b"])
    admin.create_acls("ops", operations=["read", "describe-configs"], groups="b")
    admin.create_acls("ops", operations=["read", "write", "create"], topics="retry.b.jobs")
    with log_in(cluster, tmp_path, "ops", "pw") as operator:
        # A position that can't be read must not count as the start.
        with pytest.raises(NotAuthorized, match=r"b\.dead-letters"):
            operator.retry_dead_letters("b")
        admin.create_acls("ops", operations="read", groups="b.dead-letters")
        assert operator.retry_dead_letters("b").count == 1


def test_the_doctor_leaves_out_stopped_groups_that_the_user_may_not_describe(
    cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    admin.create_topic("watched", partitions=1)
    for group in ("visible", "hidden"):
        admin.alter_offsets(group, offsets={("watched", 0): 5})
    admin.set_password("monitor", password="pw")
    admin.create_acls("monitor", operations="describe", topics="*", groups="visible", cluster=True)
    with log_in(cluster, tmp_path, "monitor", "pw") as monitor:
        found = monitor.diagnose()
    admin.delete_acls("monitor")
    assert "beyond-end" not in {each.check for each in found.skipped}
    assert [each.subjects[0] for each in found if each.check == "beyond-end"] == ["group visible"]


def test_the_mechanism_of_the_nodes_stays_enabled(admin: Admin) -> None:
    (broker,) = admin.list_brokers()
    name = "listener.name.plaintext.sasl.enabled.mechanisms"
    with pytest.raises(Refused, match="must keep PLAIN"):
        admin.alter_configs("broker", broker.id, configs={name: "SCRAM-SHA-512"})
