"""ACLs follow without allowing more than on the source, and a mirror needs only a few rights."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
from confluent_kafka import Producer

from raftlog import Admin, ClientError, InvalidArgument
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.groups import commit_offsets, commits_of
from raftlog.clients.admin.queries.offsets import delete_records
from raftlog.clients.admin.queries.shares import set_share_offsets, share_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records.schemas.registry_access import open_registry
from raftlog.clients.registry.embedded import EmbeddedRegistry
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.jobs.mirror.acls import AclCopier
from raftlog.pipelines.jobs.mirror.checks import check_mirror
from raftlog.pipelines.jobs.mirror.mirror import Mirror
from raftlog.pipelines.jobs.mirror.old_copies import _require_protection
from raftlog.pipelines.jobs.mirror.options import MirrorOptions
from raftlog.pipelines.jobs.mirror.promotion import promote
from raftlog.pipelines.jobs.runtime.work import Decisions, PossibleLoss
from raftlog.testing import Cluster
from tests.pipelines.jobs.mirror.mirror_helpers import Pair
from tests.waiting import PATIENT, WAIT_S

MODULE = "org.apache.kafka.common.security.plain.PlainLoginModule required {};"
SECURE = {
    "listener.security.protocol.map": "PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT",
    "inter.broker.listener.name": "PLAINTEXT",
    "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-512",
    "sasl.mechanism.inter.broker.protocol": "PLAIN",
    "listener.name.plaintext.plain.sasl.jaas.config": MODULE.format(
        'username="root" password="pw" user_root="pw" user_mirror="pw"'
    ),
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:root;User:ANONYMOUS",
}


class Side:
    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.servers = cluster.bootstrap_servers
        self._folder = folder
        self.root = self.session("root")
        self.admin = Admin(self.servers, client_config=self.root.config, timeout_s=WAIT_S)

    def session(self, user: str) -> Session:
        path = self._folder / f"{user}.properties"
        login = MODULE.format(f'username="{user}" password="pw"')
        path.write_text(
            f"security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.jaas.config={login}\n"
        )
        return Session(self.servers, config=path, timeout_s=WAIT_S)

    def allow(self, user: str, operations: str, **resources) -> None:
        self.admin.create_acls(user, operations=operations.split(), **resources)

    def acls(self) -> set[str]:
        return set(map(str, self.admin.list_acls()))


def secure(folder: Path) -> Iterator[Side]:
    with Cluster(1, PATIENT | SECURE) as cluster:
        side = Side(cluster, folder)
        with side.admin:
            yield side


@pytest.fixture
def source(tmp_path: Path) -> Iterator[Side]:
    yield from secure(tmp_path)


@pytest.fixture
def target(tmp_path: Path) -> Iterator[Side]:
    yield from secure(tmp_path)


def copy(source: Session, target: Session, **options) -> str:
    with Brokers(source) as first, Brokers(target) as second:
        copier = AclCopier(first, second, MirrorOptions(patterns=("orders",), **options))
        return "\n".join(copier.copy(["orders"]))


def test_acls_follow_without_allowing_more(source: Side, target: Side) -> None:
    source.allow("alice", "read", topics="ord*", groups=["billing*", "*"])
    source.allow("alice", "alter", cluster=True)
    source.allow("alice", "write", transactional_ids="unused")
    source.allow("alice", "read", groups=["billing-secret"], permission="deny")
    source.allow("bob", "write", topics=["orders", "other"], transactional_ids="shop")
    source.allow("carol", "read", topics="other", groups="audit")
    source.allow("eve", "all", topics="*", permission="deny")
    target.admin.set_password("bob", password="secret")

    warnings = copy(source.root, target.root, prefix="a.")
    copied = {
        "allow alice to read topic a.orders",
        "allow alice to read group billing*",
        "deny alice to read group billing-secret",
        "allow bob to write topic a.orders",
        "allow bob to write transactional-id shop",
        "deny eve to all topic a.orders",
    }
    assert target.acls() == copied
    patterns, prefixes, withheld, passwords = warnings.splitlines()
    assert "allow alice to read topic ord*" in patterns
    assert prefixes.endswith(": allow alice to read group billing*")
    assert "alter cluster" in withheld
    assert "read group *" in withheld
    assert "target: alice. Set each one there, as with `raftlog users set alice`" in passwords

    source.admin.delete_acls("bob", topics="orders")
    warnings = copy(source.root, target.root, prefix="a.")
    assert "deletes them: allow bob to write topic a.orders" in warnings
    assert target.acls() == copied


def test_nothing_is_allowed_until_the_denials_exist(source: Side, target: Side, monkeypatch):
    source.allow("*", "read", topics="orders")
    source.allow("eve", "read", topics="orders", permission="deny")
    create = AclCopier._create

    def create_once(self, rules) -> None:
        create(self, rules)
        raise ClientError("the link is down")

    monkeypatch.setattr(AclCopier, "_create", create_once)
    with pytest.raises(ClientError):
        copy(source.root, target.root)
    assert target.acls() == {"deny eve to read topic orders"}


def test_what_makes_acls_impossible_is_one_error(source: Side, pair: Pair) -> None:
    plain = Session(pair.target, timeout_s=WAIT_S)
    with pytest.raises(InvalidArgument, match=r"^target: the cluster has no authorizer"):
        copy(source.root, plain)
    with pytest.raises(InvalidArgument, match=r"^source: the cluster has no authorizer"):
        copy(plain, source.root)
    with pytest.raises(InvalidArgument, match="--into"):
        copy(source.root, source.root, into="all")


def test_the_check_finds_wrong_addresses_and_taken_names(source: Side, target: Side) -> None:
    options = MirrorOptions(patterns=("orders",))
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        nowhere = Session(f"127.0.0.1:{unused.getsockname()[1]}", timeout_s=0.2)
        (problem,) = check_mirror(source.root, nowhere, options)
    assert problem.startswith("target: ")
    (problem,) = check_mirror(source.root, target.root, options)
    assert "no topic of the source matches orders" in problem
    for side in (source, target):
        side.admin.create_topics("orders")
    (problem,) = check_mirror(source.root, target.root, options)
    assert "orders exists on the target" in problem


@pytest.mark.long
def test_the_rights_that_the_check_asks_for_are_enough(source: Side, target: Side) -> None:
    key = TopicPartition("orders", 0)
    source.admin.create_topics("orders", partitions=1)
    producer = Producer({"bootstrap.servers": source.servers, **source.root.login.librdkafka()})
    producer.produce("orders", "one")
    producer.produce("orders", "two")
    assert producer.flush(WAIT_S) == 0
    with Brokers(source.root) as brokers:
        assert not isinstance(delete_records(brokers, {key: 1})[key], ClientError)
        assert commit_offsets(brokers, "billing", {key: 1}) == {key: None}
    with closing(EmbeddedRegistry(source.root)) as server:
        registry = open_registry(source.root, "local", start=lambda _: server.url)
        registry.request("POST", "subjects/Name/versions", {"schema": '"string"'})
        registry.close()
    sessions = source.session("mirror"), target.session("mirror")
    options = MirrorOptions(
        patterns=("orders",), copies_groups=True, copies_acls=True, copies_schemas=True
    )

    source.allow("mirror", "describe-configs describe", topics="orders")
    source.allow("mirror", "describe", groups="*")
    problems = "\n".join(check_mirror(*sessions, options))
    for expected in (
        "source: the user lacks Read on the topic orders",
        "target: the user lacks Read, Write, Alter, DescribeConfigs, AlterConfigs on the topic",
        "target: can't create orders",
        "target: the user lacks Read on the group billing",
        "source: --acls needs Describe on the cluster",
        "target: the user lacks Read, Write on the topic _schemas",
    ):
        assert expected in problems

    source.allow("mirror", "read", topics=["orders", "_schemas"])
    source.allow("mirror", "describe", cluster=True)
    target.allow(
        "mirror", "create write alter read describe-configs alter-configs", topics="orders"
    )
    target.allow("mirror", "create read write", topics="_schemas")
    target.allow("mirror", "read", groups="billing")
    target.allow("mirror", "describe", cluster=True)
    (problem,) = check_mirror(*sessions, options)
    assert "lacks Alter on the cluster" in problem
    target.allow("mirror", "alter", cluster=True)
    assert check_mirror(*sessions, options) == []
    (problem,) = check_mirror(*sessions, replace(options, follows_deletions=True))
    assert "lacks Delete on the topic orders" in problem
    with Brokers(target.root) as brokers:
        assert not brokers.metadata().topics

    mirror = Mirror(*sessions, replace(options, until_end=True), say=print)
    assert mirror.run(lambda: False, lambda _: None)
    assert check_mirror(*sessions, options) == []
    with Brokers(sessions[0]) as first, Brokers(sessions[1]) as second:
        promotion = promote(first, second, options, say=print, report=lambda _: None)
        assert promotion.ends == {key: 2}
        assert commits_of(second, "billing")[key].offset == 1
        assert second.leaders(["_schemas"])


def test_groups_and_queues_follow_without_the_optional_rights(source: Side, target: Side) -> None:
    def copy_at(offset: int) -> None:
        with Brokers(source.root) as brokers:
            commit_offsets(brokers, "billing", {key: offset})
            for name in ("queue", "secret"):
                set_share_offsets(brokers, name, {key: offset})
        sessions = source.session("mirror"), target.session("mirror")
        Mirror(*sessions, options, say=said.append).run(lambda: False, reports.append)

    said, reports = [], []
    key = TopicPartition("orders", 0)
    options = MirrorOptions(patterns=("*",), copies_groups=True, until_end=True)
    for name in ("orders", "figures"):
        source.admin.create_topic(name, partitions=1)
        source.admin.produce(name, ["a", "b"])
    source.allow("mirror", "read describe-configs", topics="*")
    source.allow("mirror", "describe", groups=["billing", "queue"], cluster=True)
    target.allow("mirror", "create write alter read describe-configs alter-configs", topics="*")
    target.allow("mirror", "read", groups=["billing", "queue"])
    copy_at(1)
    assert not reports[-1].warnings
    assert "settings of the group queue are not copied" in str(said)
    assert "the share group secret is not copied" in str(said)

    source.admin.delete_topic("figures")
    source.admin.create_topic("figures", partitions=1)
    with pytest.raises(PossibleLoss, match="lacks Delete on the topic figures"):
        copy_at(2)
    with Brokers(target.root) as brokers:
        assert commits_of(brokers, "billing")[key].offset == 2
        assert share_offsets(brokers, ["queue"])["queue"][key].start == 2
    assert "reset those" in target.admin.describe_configs("topic", "figures")["mirror.stop"].value

    target.allow("mirror", "delete", topics="figures")
    with pytest.raises(PossibleLoss, match="lacks Describe on the cluster"):
        copy_at(2)
    target.allow("mirror", "describe", cluster=True)
    target.allow("bob", "all", topics="fig*", permission="deny")
    with pytest.raises(PossibleLoss, match=r"deny bob .* would not apply to _deleted\.figures"):
        copy_at(2)
    assert "_deleted" not in str(target.admin.list_topics())

    target.allow("bob", "read", topics="_deleted.*", permission="deny")
    target.allow("carol", "write", topics="figures", permission="deny")
    target.allow("mirror", "alter-configs", groups="queue")
    source.allow("mirror", "describe-configs", groups="queue")
    said.clear()
    copy_at(2)
    assert "_deleted.figures." in str(said)
    assert "settings" not in str(said)

    source.allow("mirror", "describe", groups="secret")
    sessions = source.session("mirror"), target.session("mirror")
    assert check_mirror(*sessions, options) == []
    with Brokers(sessions[0]) as old, Brokers(sessions[1]) as new:
        notes = promote(old, new, options, say=print, report=print).notes
    assert "secret has no position on the target" in str(notes)
    assert "repeats up to" not in str(notes)


def test_a_topic_with_acls_is_not_moved_to_a_name_without_any(target: Side) -> None:
    target.allow("alice", "read", topics="orders")
    with Brokers(target.root) as brokers:
        with pytest.raises(ClientError, match="has none"):
            _require_protection(brokers, "orders", kept="_deleted.orders.1")
        target.allow("alice", "read", topics="_deleted.orders.1")
        _require_protection(brokers, "orders", kept="_deleted.orders.1")


def test_only_a_hidden_side_topic_causes_a_warning(source: Side, target: Side) -> None:
    for name in ("orders", "retry.billing"):
        source.admin.create_topic(name, partitions=1)
    allowed = ("orders", "orders_errors", "dlq.*")
    source.allow("mirror", "read describe-configs", topics=allowed)
    options = MirrorOptions(patterns=(*allowed, "retry.billing"), until_end=True)
    reports = []
    mirror = Mirror(source.session("mirror"), target.root, options, say=print)
    mirror.run(lambda: False, reports.append)
    assert [text.split()[0] for text in reports[-1].warnings] == ["retry.billing"]


def test_a_hidden_topic_is_a_problem_and_a_deleted_one_is_not(
    source: Side, target: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("t.kept", "t.hidden", "t.deleted"):
        source.admin.create_topic(name, partitions=1)
    source.allow("mirror", "read describe-configs", topics=["t.kept", "t.deleted"])
    mirror = Mirror(
        source.session("mirror"),
        target.root,
        MirrorOptions(patterns=("t.*",), until_end=True, decisions=Decisions(job="copy")),
        say=print,
    )
    source.admin.delete_topic("t.deleted")
    mirror._unseen = ["t.deleted"]
    last_run = SimpleNamespace(name="copy", links=[mirror._link("t.hidden")])
    monkeypatch.setattr(Pipeline, "stored_reports", [last_run])
    reports = []
    mirror.run(lambda: False, reports.append)
    (problem,) = reports[-1].problems
    assert (problem.code, problem.figures["topic"]) == ("right-missing", "t.hidden")
    assert last_run.links[0] in reports[-1].links
    assert "t.deleted is not copied: it was deleted" in reports[-1].notes


def test_a_promotion_needs_no_right_for_other_groups(source: Side, target: Side) -> None:
    source.admin.create_topic("orders", partitions=1)
    target.admin.create_topic("local", partitions=1)
    target.allow("mirror", "all", topics=["orders"])
    target.allow("mirror", "describe", cluster=True)
    with Brokers(target.root) as brokers:
        commit_offsets(brokers, "stranger", {TopicPartition("local", 0): 0})
    options = MirrorOptions(patterns=("orders",), until_end=True)
    session = target.session("mirror")
    Mirror(source.root, session, options, say=print).run(lambda: False, lambda _report: None)
    with Brokers(source.root) as first, Brokers(session) as second:
        assert promote(first, second, options, say=print, report=print).topics == ["orders"]


@pytest.mark.parametrize(
    ("rights", "expected"),
    [({"groups": "other"}, "only the groups on which"), ({"cluster": True}, "not copied: billing")],
)
def test_hidden_groups_are_reported(source: Side, target: Side, rights, expected: str) -> None:
    source.admin.create_topic("orders", partitions=1)
    with Brokers(source.root) as brokers:
        commit_offsets(brokers, "billing", {TopicPartition("orders", 0): 0})
    source.allow("mirror", "read describe-configs", topics="orders")
    source.allow("mirror", "describe", **rights)
    options = MirrorOptions(patterns=("orders",), copies_groups=True, until_end=True)
    session = source.session("mirror")

    assert expected in str(check_mirror(session, target.root, options))
    reports = []
    Mirror(session, target.root, options, say=print).run(lambda: False, reports.append)
    assert expected in str(reports[-1].warnings)
    with Brokers(session) as first, Brokers(target.root) as second:
        assert expected in str(promote(first, second, options, say=print, report=print).notes)
