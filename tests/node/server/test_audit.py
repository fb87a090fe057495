"""The history and the nodes' logs name the client of each change, and never a secret."""

from __future__ import annotations

import json
import logging
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock
from uuid import UUID

import pytest
from starlette.testclient import TestClient

from raftlog import Admin
from raftlog.base.protocol.apis import ApiKey, api_name
from raftlog.base.protocol.history import ChangedValue, ClusterEvent
from raftlog.base.protocol.history_text import TEXT_CHARS_MAX
from raftlog.base.protocol.messages import encode_request
from raftlog.clients.admin.event_text import lines_of
from raftlog.clients.connection.session import Session
from raftlog.node.controller.decisions import ENTRY_RECORDS_MAX
from raftlog.node.core.decision import Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.changed_values import config_change
from raftlog.node.quorum import own_snapshots
from raftlog.node.server import audit
from raftlog.node.server.apis import APIS
from raftlog.ops.console.server import make_app
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.waiting import WAIT_S, catch_up, eventually

PLAIN = "org.apache.kafka.common.security.plain.PlainLoginModule required"
SETTINGS = {
    "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
    "inter.broker.listener.name": "PLAINTEXT",
    "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-512",
    "sasl.mechanism.inter.broker.protocol": "PLAIN",
    "listener.name.plaintext.plain.sasl.jaas.config": (
        f'{PLAIN} username="node" password="pw" user_node="pw" user_root="pw" user_ben="pw";'
    ),
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:root;User:node;User:ANONYMOUS",
    "delegation.token.secret.key": "secret",
    "auto.create.topics.enable": True,
    "auto.leader.rebalance.enable": False,
}
BY_ROOT = 'by user "root" at 127.0.0.1, client id "raftlog-cli"'
# The APIs that brokers forward, but that change nothing.
READING = {
    ApiKey.DESCRIBE_QUORUM,
    ApiKey.LIST_PARTITION_REASSIGNMENTS,
    ApiKey.RAFTLOG_PREVIEW_ELECTIONS,
    ApiKey.RAFTLOG_READ_HISTORY,
}


def log_in(cluster: Cluster, user: str) -> Admin:
    login = {
        "security.protocol": "SASL_PLAINTEXT",
        "sasl.mechanism": "PLAIN",
        "sasl.username": user,
        "sasl.password": "pw",
    }
    return Admin(cluster.bootstrap_servers, client_config=login, timeout_s=WAIT_S)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(3, SETTINGS) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with log_in(cluster, "root") as opened:
        yield opened


@pytest.fixture
def logged(caplog: pytest.LogCaptureFixture) -> Callable[[], list[str]]:
    """Return a function for the audit lines, without those of the brokers' own requests."""
    caplog.set_level(logging.INFO, "raftlog.audit")
    return lambda: [
        record.getMessage()
        for record in caplog.records
        if record.name == "raftlog.audit" and "raftlog-broker-" not in record.getMessage()
    ]


def ask(admin: Admin, api_key: int, version: int | None = None, **fields: Any) -> Any:
    return admin._brokers.ask(api_key, fields, version_max=version)


def events_of(admin: Admin, api_key: int) -> list[ClusterEvent]:
    return [each for each in admin.cluster_history() if each.request == api_name(api_key)]


def change_everything(cluster: Cluster, admin: Admin) -> Iterator[tuple[ApiKey, str]]:
    """Make a change with each API, and yield the API with a part of the change's line."""
    admin.create_topic("t", assignment=[[1, 2]])
    yield ApiKey.CREATE_TOPICS, "topic t is created"
    admin.add_partitions("t", total=2)
    yield ApiKey.CREATE_PARTITIONS, "t-1"
    admin.alter_configs("topic", "t", configs={"segment.ms": 70_000_000})
    yield ApiKey.INCREMENTAL_ALTER_CONFIGS, "topic t: segment.ms is set to 70000000"
    configs = [{"name": "segment.ms", "value": "80000000"}]
    resource = {"resource_type": r.RESOURCE_TOPIC, "resource_name": "t", "configs": configs}
    ask(admin, ApiKey.ALTER_CONFIGS, resources=[resource], validate_only=False)
    yield ApiKey.ALTER_CONFIGS, "segment.ms changed from 70000000 to 80000000"
    moved = [{"name": "t", "partitions": [{"partition_index": 0, "replicas": [2, 1]}]}]
    ask(admin, ApiKey.ALTER_PARTITION_REASSIGNMENTS, 0, timeout=10_000, topics=moved)
    yield ApiKey.ALTER_PARTITION_REASSIGNMENTS, "2,1"
    catch_up(cluster)
    admin.elect_leaders([("t", 0)])
    yield ApiKey.ELECT_LEADERS, "t-0"
    admin.delete_topic("t")
    yield ApiKey.DELETE_TOPICS, "topic t is deleted"

    admin.create_acls("anna", operations="read", topics="pay-*", host="10.0.0.7", force=True)
    yield ApiKey.CREATE_ACLS, "an ACL is added: allow anna read on topic pay-* from 10.0.0.7"
    catch_up(cluster)
    admin.delete_acls("anna")
    yield ApiKey.DELETE_ACLS, "an ACL is removed: allow anna read on topic pay-* from 10.0.0.7"
    admin.alter_quotas(user="anna", quotas={"producer_byte_rate": 1_000_000})
    yield ApiKey.ALTER_CLIENT_QUOTAS, "producer_byte_rate of user anna is set to 1000000"
    admin.set_password("anna", password="swordfish")
    yield ApiKey.ALTER_USER_SCRAM_CREDENTIALS, "the SCRAM-SHA-512 password of anna is set"

    token = ask(admin, ApiKey.CREATE_DELEGATION_TOKEN, 2, renewers=[], max_lifetime=-1)
    yield ApiKey.CREATE_DELEGATION_TOKEN, f"token {token.token_id} of root is set to 2"
    ask(admin, ApiKey.RENEW_DELEGATION_TOKEN, hmac=token.hmac, renew_period=600_000)
    yield ApiKey.RENEW_DELEGATION_TOKEN, f"token {token.token_id} of root changed from 2"
    ask(admin, ApiKey.EXPIRE_DELEGATION_TOKEN, hmac=token.hmac, expiry_time_period=-1)
    yield ApiKey.EXPIRE_DELEGATION_TOKEN, f"token {token.token_id} of root is removed"
    admin.downgrade_features({"group.version": 0})
    yield ApiKey.UPDATE_FEATURES, "group.version is removed (it was 1)"

    # The leader removes itself, so its successor tells the rest.
    node = cluster.active_controller()
    admin.remove_voter(node)
    yield ApiKey.REMOVE_RAFT_VOTER, f"node {node} is being removed from the voters"
    admin.add_voter(node)
    yield ApiKey.ADD_RAFT_VOTER, f"node {node} is being added to the voters"
    node = min({1, 2, 3} - {node, cluster.active_controller()})
    admin.remove_voter(node)
    cluster.stop(node)
    eventually(lambda: admin.list_brokers()[node - 1].is_fenced)
    gone = r.RegisterControllerRecord(
        controller_id=9, incarnation_id=UUID(int=9), end_points=(), features=()
    )
    active = cluster.node(cluster.active_controller()).controller.controller
    cluster.run(lambda: active.submit(lambda image: Decision([gone], None)))
    answer = ask(admin, ApiKey.UNREGISTER_CONTROLLER, controller_id=9)
    assert not answer.error_code, answer
    yield ApiKey.UNREGISTER_CONTROLLER, "controller 9 is unregistered"
    ask(admin, ApiKey.UNREGISTER_BROKER, broker_id=node)
    yield ApiKey.UNREGISTER_BROKER, f"node {node} is unregistered"


@pytest.mark.failover
def test_every_api_that_changes_metadata_names_its_client(logged: Callable[[], list[str]]) -> None:
    with Cluster(3, SETTINGS) as cluster, log_in(cluster, "root") as admin:
        changes = dict(change_everything(cluster, admin))
        assert changes.keys() == {api.key for api in APIS if api.is_forwarded} - READING
        # Several changes were made under an earlier controller.
        eventually(lambda: events_of(admin, ApiKey.UNREGISTER_BROKER))
        events = list(admin.cluster_history())

    for key, what in changes.items():
        own = [event for event in events if event.request == api_name(key)]
        assert any(what in line.text and line.text.endswith(BY_ROOT) for line in lines_of(own)), key
        start = f"{api_name(key)} {BY_ROOT}: "
        assert sum(line.startswith(start) and what in line for line in logged()) == 1, key
    assert {event.request for event in events} == {None, *map(api_name, changes)}
    assert not any(event.user for event in events if event.kind in ("fenced", "controller"))
    assert "swordfish" not in f"{events} {logged()}"


def test_a_topic_that_is_created_on_first_use_names_the_client(
    cluster: Cluster, admin: Admin
) -> None:
    admin.create_acls("ben", operations=["create", "describe"], topics="first-use", force=True)
    catch_up(cluster)
    with log_in(cluster, "ben") as ben:
        ben._brokers.metadata(["first-use"], may_create=True)
    eventually(lambda: any(each.topic for each in admin.cluster_history("first-use")))
    _, created, *_ = admin.cluster_history("first-use")
    assert (created.user, created.address, created.client_id) == ("ben", "127.0.0.1", "raftlog-cli")


def test_only_a_user_who_may_describe_the_cluster_sees_other_users(
    cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    admin.create_topic("shared")
    admin.create_acls("ben", operations=["delete", "describe"], topics="shared")
    admin.alter_configs("topic", "shared", configs={"segment.ms": 70_000_000})
    admin.create_token()
    catch_up(cluster)
    with log_in(cluster, "ben") as ben:
        ben.delete_topic("shared")
        catch_up(cluster)
        seen = list(ben.cluster_history())
        assert {(each.kind, each.user) for each in seen if each.topic == "shared"} == {
            ("topic-created", None),
            ("partition-created", None),
            ("topic-deleted", "ben"),
        }
        assert "root" not in repr(seen)
        assert not any(each.changes or (each.address and not each.user) for each in seen)
        (config := tmp_path / "ben.conf").write_text(
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n"
            "sasl.username=ben\nsasl.password=pw\n"
        )
        login = ("-b", cluster.bootstrap_servers, "--client-config", str(config))
        advice = "`describe` on the cluster"
        assert advice in run_here("cluster", "history", *login)[1]
        assert advice in " ".join(run_here("cluster", "can-stop", "1", *login, status=1)[1].split())

        admin.create_acls("ben", operations="describe", cluster=True)
        catch_up(cluster)
        assert advice not in run_here("cluster", "history", *login)[1]
        seen = list(ben.cluster_history())
        assert ("topic-created", "root") in {(each.kind, each.user) for each in seen}
        assert not {"tokens", "configs", "quotas"} & {each.kind for each in seen}


def test_a_transaction_over_several_entries_names_its_client_once(
    cluster: Cluster, admin: Admin, logged: Callable[[], list[str]]
) -> None:
    rule = {"resource_type": 2, "resource_pattern_type": 3, "operation": 3, "permission_type": 3}
    creations = [
        rule | {"resource_name": f"t{number}", "principal": "User:many", "host": "*"}
        for number in range(ENTRY_RECORDS_MAX + 5)
    ]
    ask(admin, ApiKey.CREATE_ACLS, creations=creations)
    catch_up(cluster)
    events = [each for each in admin.cluster_history() if "many read" in repr(each.changes)]
    assert [each.user for each in events] == ["root"] * len(creations)
    assert not any(each.kind == "request" for each in admin.cluster_history())
    (line,) = logged()
    assert line.endswith("; and more")


@pytest.mark.parametrize(
    ("resource_type", "name", "value", "shown"),
    [
        (r.RESOURCE_BROKER, "listener.name.a.plain.sasl.jaas.config", "x", "[hidden]"),
        (r.RESOURCE_BROKER, "ssl.keystore.password", "x", "[hidden]"),
        (r.RESOURCE_BROKER, "a.plugin.of.kafka", "x", "[hidden]"),
        (r.RESOURCE_TOPIC, "unknown", "x", "[hidden]"),
        (r.RESOURCE_BROKER, "sasl.oauthbearer.jwks.endpoint.url", "http://a:b@c", "http://a:***@c"),
        (r.RESOURCE_TOPIC, "retention.ms", "1" * 999, "1" * (TEXT_CHARS_MAX - 3) + "..."),
    ],
)
def test_what_is_shown_of_a_config(resource_type: int, name: str, value: str, shown: str) -> None:
    change = config_change((resource_type, "1"), name, {name: value}, {})
    assert change == ChangedValue(name, shown, None)


def test_resets_and_deletions_are_logged_by_the_broker(
    cluster: Cluster, admin: Admin, logged: Callable[[], list[str]]
) -> None:
    admin.create_topic("read", partitions=1)
    admin.create_topic("other", partitions=1)
    catch_up(cluster)
    admin.alter_offsets("g", offsets={("read", 0): 0, ("other", 0): 0})
    admin.delete_offsets("g", partitions="other")
    admin.delete_group("g")
    ask(admin, ApiKey.DELETE_GROUPS, groups_names=["missing"])
    admin.delete_records("read", before_offset=0)
    partitions = [{"partition_index": 0, "start_offset": 0}]
    for api_key, topic in (
        (ApiKey.ALTER_SHARE_GROUP_OFFSETS, {"topic_name": "read", "partitions": partitions}),
        (ApiKey.DELETE_SHARE_GROUP_OFFSETS, {"topic_name": "read"}),
    ):

        def is_done(api_key: int = api_key, topic: Any = topic) -> bool:
            admin._brokers.ask_coordinator("s", api_key, {"group_id": "s", "topics": [topic]})
            return logged()[-1].startswith(api_name(api_key))

        eventually(is_done)
    assert [line.replace(f" {BY_ROOT}", "") for line in logged()[2:]] == [
        "OffsetCommit: offsets of group g are set: other-0 to 0, read-0 to 0",
        "OffsetDelete: offsets of group g are deleted: other-0",
        "DeleteGroups: groups are deleted: g",
        "DeleteRecords: records are deleted: read-0 before offset 0",
        "AlterShareGroupOffsets: offsets of group s are set: read-0 to 0",
        "DeleteShareGroupOffsets: offsets of group s are deleted: read",
    ]


def test_a_consumer_without_membership_does_not_flood_the_log(
    cluster: Cluster, admin: Admin, logged: Callable[[], list[str]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_after_commit(client: Admin) -> int:
        client.alter_offsets("simple", offsets={("busy", 0): 0})
        return sum(line.startswith("OffsetCommit") for line in logged())

    admin.create_topic("busy")
    catch_up(cluster)
    assert max(count_after_commit(admin) for _ in range(12)) == audit.RESETS_LOGGED_MAX
    assert "its next commits are not logged" in logged()[-1]
    with log_in(cluster, "root") as operator:
        assert count_after_commit(operator) == audit.RESETS_LOGGED_MAX + 1
    monkeypatch.setattr(audit, "RESETS_PAUSE_S", 0)
    assert count_after_commit(admin) == audit.RESETS_LOGGED_MAX + 2


def test_the_text_of_a_client_stays_text(logged: Callable[[], list[str]]) -> None:
    client_id = '"\n\x1b[2J\u202e<b>[red]' + "x" * 10_000
    shown = r'client id "\"\n\u001b[2J\u202e<b>[red]xxx'
    topic = {"name": "t", "num_partitions": 1, "replication_factor": 1}
    fields = {"topics": [topic | {"assignments": [], "configs": []}], "timeout": 10_000}
    frame = encode_request(ApiKey.CREATE_TOPICS, 7, 1, client_id, fields)
    with Cluster(1) as cluster:
        servers = cluster.bootstrap_servers
        host, _, port = servers.rpartition(":")
        with socket.create_connection((host, int(port)), WAIT_S) as connection:
            connection.sendall(len(frame).to_bytes(4) + frame)
            assert connection.recv(1)
        table, _ = run_here("cluster", "history", "t", "-b", servers)
        as_json, _ = run_here("cluster", "history", "t", "--json", "-b", servers)
        with TestClient(make_app(Session(servers)), base_url="http://localhost:8080") as browser:
            eventually(lambda: "topic t is created" in browser.get("/cluster").text)
            page = browser.get("/cluster").text

    (line,) = logged()
    assert shown in line
    assert len(line) < 2 * TEXT_CHARS_MAX
    assert f'topic t is created, by user "ANONYMOUS" at 127.0.0.1, {shown}' in table
    assert json.loads(as_json.splitlines()[1])["client_id"] == f"{client_id[:252]}..."
    assert "&lt;b&gt;[red]xxx" in page
    assert "<b>[red]" not in page


@pytest.mark.parametrize(("size_bytes", "is_kept"), [(2048, False), (2**30, True)])
def test_a_setting_says_how_long_the_history_is_kept(size_bytes: int, is_kept: bool) -> None:
    settings = {"metadata.log.max.record.bytes.between.snapshots": size_bytes}
    with (
        mock.patch.object(own_snapshots, "EARLY_BYTES_MIN", 1000),
        Cluster(1, settings) as cluster,
        Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin,
    ):
        admin.create_topic("gone")
        admin.delete_topic("gone")
        for number in range(60):
            admin.alter_quotas(user="anna", quotas={"producer_byte_rate": 1000 + number})
        cluster.stop(1)
        cluster.restart(1)
        assert bool(events_of(admin, ApiKey.DELETE_TOPICS)) == is_kept
