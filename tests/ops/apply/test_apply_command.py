"""`raftlog apply`: its questions, refusals and passwords, and the tools that take its file."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftlog import Admin, ClientError, InvalidArgument
from raftlog.base.codes import Code
from raftlog.base.dead_letters import NEW_TOPIC_CONFIGS
from raftlog.base.ids import AUTOMATIC_MINIMUM_CONFIG
from raftlog.base.text.properties import parse_conf
from raftlog.clients.admin import users
from raftlog.clients.admin.queries.topics import create_partitions, send_creations
from raftlog.clients.connection.errors import NoAnswer, Refused
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.unknown_outcomes import UncertainCode
from raftlog.clients.connection.wire import error_of
from raftlog.node.core.decision import Decision
from raftlog.node.core.metadata.records import RESOURCE_TOPIC, ConfigRecord
from raftlog.ops.apply import creations, run
from raftlog.ops.apply.definition import Definition, Topic
from raftlog.ops.apply.diff import ClusterState, compare
from raftlog.ops.apply.file_parser import parse_file
from raftlog.ops.apply.steps import CreateTopic, changes_of
from raftlog.ops.chaos.options import make_options
from raftlog.ops.chaos.run import ChaosRun
from raftlog.ops.local.security.client_files import FileLogin
from raftlog.ops.local.security.login_files import login_text
from raftlog.pipelines.job_state.owners import Pipeline, Role
from raftlog.testing import Cluster
from raftlog.testing.resetting import change_metadata
from tests.clients.admin.test_access import SETTINGS, log_in
from tests.in_process import run_here
from tests.manual_pages import ROOT, blocks, typed_lines

FILE = Path("cluster.toml")
GUIDES = ROOT / "raftlog/docs/operating"


def example_of(page: str) -> str:
    return blocks((GUIDES / page).read_text(encoding="utf-8"))[0][1]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, SETTINGS) as started:
        yield started


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))


@pytest.fixture
def admin(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Admin]:
    cluster.reset()
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
    monkeypatch.setenv("RAFTLOG_CLIENT_CONFIG", str(tmp_path / "root.properties"))
    with log_in(cluster, tmp_path, "root", "pw", "PLAIN") as opened:
        for user in opened.list_users():
            opened.delete_user(user.name)
        yield opened


def apply(text: str, *options: str, status: int = 0) -> str:
    FILE.write_text(text, encoding="utf-8")
    return "".join(run_here("apply", str(FILE), *options, status=status))


def test_the_guide_is_applied_once_and_drift_has_its_status(admin: Admin) -> None:
    text = example_of("apply.md")
    assert "+ topic orders: partitions=6, retention.ms=30d" in apply(text, "--check", status=5)
    assert "Use --check" in apply(text, "--dry-run", status=2)
    assert admin.list_topics() == []
    assert "billing logs in with" in apply(text)
    assert "is as cluster.toml says" in apply(text)
    assert parse_file(run_here("apply", "--export")[0], "").definition == (
        parse_file(text, "").definition
    )

    admin.alter_configs("topic", "invoices", configs={"segment.bytes": "1GiB"})
    found = json.loads(run_here("apply", str(FILE), "--check", "--json", status=5)[0])
    removal = {"action": "remove", "subject": "topic invoices", "text": "segment.bytes=1GiB"}
    assert found["changes"] == [removal]
    assert "- topic invoices: segment.bytes=1GiB" in apply(text)
    apply(text, "--check")


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        ('retention.ms = "30d"', 'retention.ms = "1h"', "orders: up to 1 record"),
        (
            'partitions = 1, cleanup.policy = "compact"',
            'partitions = 2, cleanup.policy = "compact"',
            "More partitions move keys",
        ),
        ('allow.write = { topic = "orders" }', "", "removes 1 right of shop"),
        ("quotas     ", 'deny.all = { topic = "invoicse" }\nquotas', "close to invoices"),
    ],
)
def test_a_risk_needs_consent(admin: Admin, old: str, new: str, reason: str) -> None:
    text = example_of("apply.md")
    apply(text)
    for topic in ("orders", "ref.prices"):
        run_here("produce", topic, "--key", "k", stdin="v\n")
    before = admin.export()
    risky = text.replace(old, new) + "[topics.later]"
    assert reason in apply(risky, status=2)
    with pytest.raises(ClientError, match="force=True"):
        admin.apply(FILE)
    assert admin.export() == before
    apply(risky, "--yes")
    apply(risky, "--check")


def test_the_topic_of_a_job_keeps_its_configs_without_consent(
    admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin.create_topic("totals", configs={"cleanup.policy": "compact"})
    monkeypatch.setattr(Pipeline, "topics", {"totals": Role("sql", job="sums")})
    assert "job sums writes topic totals" in apply("[topics.totals]", status=2)
    apply("[topics.totals]\ncleanup.policy = 'compact'\nsegment.bytes = '1GiB'")


def test_a_topic_keeps_taking_dead_letters_without_consent(admin: Admin) -> None:
    admin.create_topic("dlq.mail", configs=NEW_TOPIC_CONFIGS)
    assert "takes dead letters" in apply("[topics.'dlq.mail']\nretention.ms = '90d'", status=2)
    apply(admin.export().replace("retention.ms = -1", "retention.ms = '90d'"))


def test_a_throttled_step_is_repeated_and_writers_are_awaited_once(
    admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin.create_topics(["a", "b"], partitions=1)
    refused: set[bool] = set()
    waits: list[None] = []

    def throttled(*arguments: Any, validate_only: bool) -> object:
        if validate_only not in refused:
            refused.add(validate_only)
            raise Refused(Code.THROTTLING_QUOTA_EXCEEDED, "too fast")
        return create_partitions(*arguments, validate_only=validate_only)

    monkeypatch.setattr(run, "THROTTLED_PAUSE_S", 0)
    monkeypatch.setattr(run, "create_partitions", throttled)
    monkeypatch.setattr(run, "wait_for_writers", lambda: waits.append(None))
    assert "made 2 changes" in apply("[topics]\na.partitions = 2\nb.partitions = 2")
    assert len(waits) == 1


@pytest.mark.parametrize("code", [0, Code.POLICY_VIOLATION, UncertainCode(Code.REQUEST_TIMED_OUT)])
def test_new_topics_share_requests_and_go_alone_after_a_certain_refusal(
    admin: Admin, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    groups: list[list[str]] = []

    def send(brokers: Any, topics: Any, *, validate_only: bool) -> object:
        if validate_only:
            return send_creations(brokers, topics, validate_only=True)
        groups.append([topic["name"] for topic in topics])
        first, *others = topics
        outcomes = send_creations(brokers, others if code else topics, validate_only=False)
        return outcomes | {first["name"]: error_of(code)}

    monkeypatch.setattr(creations, "TOPICS_MAX", 2)
    monkeypatch.setattr(creations, "send_creations", send)
    text = "[topics]\na.partitions = 1\nb.partitions = 2\nc.partitions = 3"
    if isinstance(code, UncertainCode):
        assert "outcome is unknown" in apply(text, status=1)
    else:
        apply(text)
        assert [topic.partition_count for topic in admin.list_topics()] == [1, 2, 3]
    assert groups == [["a", "b"]]


def test_a_run_that_fails_names_the_logins_that_it_has_made(admin: Admin) -> None:
    too_long_for_a_file = "b" * 300
    assert "a.properties" in apply(f"[users.a]\n[users.{too_long_for_a_file}]", status=1)
    # The password is not pending any longer, so it can't come back.
    admin.delete_user("a")
    assert "delete its old client files" in apply("[users.a]", status=1)


def test_a_login_that_the_cluster_never_got_is_not_announced(
    admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(users, "_alter", mock.Mock(side_effect=NoAnswer("no answer")))
        apply("[users.a]", status=3)
    admin.set_password("a", password="another")
    printed = apply("[users.a]")
    assert "an interrupted run" in printed
    assert "logs in with" not in printed
    assert "an interrupted run" not in apply("[users.a]")


@pytest.mark.parametrize("protocol", ["SSL", "PLAINTEXT"])
def test_a_new_login_uses_sasl_even_if_its_maker_does_not(protocol: str) -> None:
    session = Session("127.0.0.1:1", inline_config={"security.protocol": protocol})
    text = login_text(session, Path("a.conf"), FileLogin("a", "pw", "SCRAM-SHA-512"))
    assert f"security.protocol=SASL_{protocol}\n" in text


@pytest.mark.parametrize(
    ("before", "after", "asks"),
    [("*", "10.0.0.9", True), ("10.0.0.8", "10.0.0.9", True), ("10.0.0.9", "*", False)],
)
def test_fewer_hosts_for_the_own_user_need_consent(before: str, after: str, asks: bool) -> None:
    old, new = (
        parse_file(f"[users.ci]\nallow.all = {{ cluster = true, host = '{host}' }}", "")
        for host in (before, after)
    )
    risks = compare(new, ClusterState(definition=old.definition, own_user="ci")).risks
    assert any("only from 10.0.0.9" in risk for risk in risks) == asks


def test_an_administrator_without_rights_stays_one_where_all_is_open(tmp_path: Path) -> None:
    with (
        Cluster(1, SETTINGS | {"allow.everyone.if.no.acl.found": "true"}) as kit,
        log_in(kit, tmp_path, "root", "pw", "PLAIN") as root,
    ):
        root.set_password("ci", password="pw")
        others = "[topics.t]\n[users.audit]\nallow.describe.cluster = true\ndeny.all.topic = 't'\n"
        with log_in(kit, tmp_path, "ci", "pw") as ci:
            FILE.write_text(others)
            with pytest.raises(ClientError, match="would lose the right"):
                ci.apply(FILE, force=True)
            FILE.write_text(others + "[users.ci]\nallow.all = { cluster = true, topic = '*' }")
            with pytest.raises(ClientError, match="first right on the cluster"):
                ci.apply(FILE)
            ci.apply(FILE, force=True)
            assert not ci.apply(FILE).differs

        # A super user needs no right, so it may give one up.
        root.create_acls("root", operations="all", cluster=True)
        FILE.write_text("[users.root]\npassword = false")
        assert root.apply(FILE, force=True).differs


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[users.ANONYMOUS]", []),
        (
            "[users.a]\nallow.read.group = 'g*'",
            ["+ user a: allow read on group g*", "- user a: allow read on group g* (literal)"],
        ),
    ],
)
def test_what_is_shown_for_users(text: str, expected: list[str]) -> None:
    present = parse_file("[users.a]\nallow.read = { group = 'g*', pattern = 'literal' }", "")
    steps = compare(parse_file(text, ""), ClusterState(definition=present.definition)).steps
    assert [str(change) for step in steps for change in changes_of(step)] == expected


def test_a_mechanism_that_an_existing_user_lacks_is_noted(admin: Admin) -> None:
    admin.set_password("a", password="pw")
    text = "[users.a]\nmechanism = 'SCRAM-SHA-256'"
    assert "has no password for SCRAM-SHA-256" in apply(text)
    run_here("users", "set", "a", "--mechanism", "SCRAM-SHA-256", stdin="other\n")
    assert "has no password" not in apply(text)


def test_a_refusal_comes_before_the_first_change(admin: Admin) -> None:
    admin.create_topic("old", partitions=2)
    before = admin.export()
    text = "[topics.fine]\n[topics.old]\npartitions = 1\n[topics.new]\ncleanup.policy = 'x'\n"
    printed = apply(text + "[users.'Group:a']\nallow.read = { topic = 'old' }", "--yes", status=1)
    assert "line 3: topic old has 2 partitions, not 1" in printed
    assert "line 5: topic new: Invalid value x" in printed
    assert "line 6: no login can match 'Group:a'" in printed
    assert admin.export() == before


def test_nobody_locks_themselves_out_and_readers_can_compare(admin: Admin) -> None:
    auditor = "[users.ci]\nallow.describe = { cluster = true, topic = '*' }\n"
    auditor += "allow.describe-configs = { cluster = true, topic = '*' }\n"
    chief = "[users.chief]\nallow.all = { cluster = true }\n"
    apply(auditor + chief, "--logins", "logins")
    as_chief = ("--client-config", "logins/chief.properties", "--yes")
    for text in ("[users.chief]", "[users.'*']\ndeny.alter = { cluster = true }"):
        assert "would lose the right" in apply(text, *as_chief, status=1)
    apply(
        "[users.chief]\nallow.alter = { cluster = true }\nallow.describe-configs.cluster = true",
        *as_chief,
    )

    as_reader = ("--client-config", "logins/ci.conf", "--check")
    apply(auditor, *as_reader)
    assert "1 difference" in apply(auditor + "[topics.a]", *as_reader, status=5)


def test_a_password_is_on_disk_first_and_is_used_again(
    admin: Admin, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> None:
        raise NoAnswer("no answer")

    config = Path("logins/a.properties")
    with monkeypatch.context() as patch:
        patch.setattr(users, "_alter", fail)
        assert "apply the file again" in apply("[users.a]", "--logins", "logins", status=3)
    written = config.read_text(encoding="utf-8")
    assert os.name == "nt" or config.stat().st_mode & 0o777 == 0o600
    subprocess.run(["git", "init", "-q"], check=True)
    status = subprocess.check_output(["git", "status", "-suall", "logins"], text=True)
    assert status == "?? logins/.gitignore\n"

    apply("[users.a]", "--logins", "logins")
    assert config.read_text(encoding="utf-8") == written
    run_here("topics", "list", "--client-config", str(config))

    # The password of a deleted user never comes back.
    admin.delete_user("a")
    assert "delete its old client files" in apply("[users.a]", "--logins", "logins", status=1)
    config.unlink()
    config.with_suffix(".conf").unlink()
    apply("[users.a]", "--logins", "logins")
    assert config.read_text(encoding="utf-8") != written


def test_users_set_asks_before_it_replaces_a_password(admin: Admin) -> None:
    run_here("users", "set", "a", "--out", "a.conf")
    for options in ((), ("--out", "a.conf")):
        errors = run_here("users", "set", "a", *options, stdin="" if options else "y\n", status=2)[
            1
        ]
        assert "will fail at their next connection" in errors
    run_here("users", "set", "a", "--mechanism", "SCRAM-SHA-256", stdin="other\n")
    run_here("topics", "list", "--client-config", "a.conf")
    run_here("users", "set", "a", "--yes", stdin="new\n")
    run_here("topics", "list", "--client-config", "a.conf", status=1)


def test_users_set_points_out_a_new_user_with_a_similar_name(admin: Admin) -> None:
    admin.set_password("billing", password="pw")
    printed = "".join(run_here("users", "set", "biling", "--out", "b.conf"))
    assert "close to billing" in printed
    assert "the new user biling" in printed


def test_an_export_creates_no_super_user(admin: Admin) -> None:
    admin.set_password("root", password="pw")
    assert "root" not in admin.export()


class Billing:
    """A transactional service with the clients' default settings."""

    def __init__(self, config: str, errors: list[object]) -> None:
        from confluent_kafka import Consumer, Producer

        login = parse_conf(Path(config).read_text(encoding="utf-8")) | {"error_cb": errors.append}
        reading = {"group.id": "billing", "auto.offset.reset": "earliest"}
        self.consumer = Consumer(login | reading | {"enable.auto.commit": False})
        self.consumer.subscribe(["orders"])
        self.producer = Producer(login | {"transactional.id": "billing-1"})
        self.producer.init_transactions(60)

    def bill_one(self) -> None:
        order = self.consumer.poll(60)
        assert order is not None
        assert order.error() is None
        self.producer.begin_transaction()
        self.producer.produce("invoices", order.value())
        self.producer.send_offsets_to_transaction(
            self.consumer.position(self.consumer.assignment()),
            self.consumer.consumer_group_metadata(),
        )
        self.producer.commit_transaction(60)

    def close(self) -> None:
        self.consumer.close()
        self.producer.close()


def test_the_recipe_rotates_a_password_under_a_running_service(
    cluster: Cluster, admin: Admin
) -> None:
    page = (GUIDES / "rotate-a-password.md").read_text(encoding="utf-8")
    create, delete = (shlex.split(line)[1:] for line in typed_lines(page))
    old, new = example_of("rotate-a-password.md").split("\n\n")
    topics = "[topics]\norders = { partitions = 1 }\ninvoices = { partitions = 1 }\n"
    apply(topics + old, "--logins", "logins")
    errors: list[object] = []
    numbers = iter(range(5))

    def bill(service: Billing) -> None:
        run_here("produce", "orders", stdin=f"{next(numbers)}\n")
        service.bill_one()

    first = Billing("logins/billing.conf", errors)
    bill(first)
    FILE.write_text(f"{topics}{old}\n{new}", encoding="utf-8")
    run_here(*create)
    bill(first)
    run_here("topics", "list", "--client-config", "logins/billing.conf")  # A new connection.
    first.close()
    second = Billing("logins/billing-2.conf", errors)
    bill(second)
    FILE.write_text(topics + new, encoding="utf-8")
    run_here(*delete)
    bill(second)
    run_here("apply", str(FILE), "--check")
    bill(second)
    second.close()

    assert errors == []
    assert [each.value for each in cluster.records("invoices", count=5)] == [
        b"%d" % number for number in range(5)
    ]
    run_here("topics", "list", "--client-config", "logins/billing.conf", status=1)


def test_replicas_are_reduced_only_on_a_local_cluster() -> None:
    file = parse_file("[topics.a]\nreplication-factor = 3", "c.toml")
    for count, factor in ((1, 1), (5, 3), (None, 3)):
        diff = compare(file, ClusterState(definition=Definition(), local_broker_count=count))
        assert diff.steps == [CreateTopic("a", Topic(None, factor, {}))]
        assert bool(diff.notes) == (factor == 1)
    present = Definition(topics={"a": Topic(1, 2, {})})
    (refusal,) = compare(file, ClusterState(definition=present)).refusals
    assert refusal.endswith("raftlog topics reassign a --replication-factor 3 --execute")


def test_no_resource_opens_with_its_last_permission() -> None:
    present = parse_file("[users.a]\nallow.read = { topic = 't' }", "").definition
    state = ClusterState(definition=present, opens_without_acls=True)
    steps = compare(parse_file("[users.a]", ""), state).steps
    assert [str(change) for step in steps for change in changes_of(step)] == [
        "+ user Deleted:a: deny all on topic t",
        "- user a: allow read on topic t",
    ]


def test_the_kit_applies_the_file_and_what_the_cluster_stores_is_no_drift() -> None:
    FILE.write_text(example_of("apply.md") + "[topics.two]\nreplication-factor = 2")
    with Cluster(3, apply=FILE) as kit, Admin(kit.bootstrap_servers) as admin:
        assert "CreateTopics" not in kit.last_requests()
        snapshot = kit.snapshot("invoices")
        admin.delete_topic("orders")
        kit.reset()
        assert len(kit.in_sync_replicas("orders", 5)) == 3
        automatic = [
            ConfigRecord(resource_type=RESOURCE_TOPIC, resource_name="two", name=name, value="1")
            for name in ("min.insync.replicas", AUTOMATIC_MINIMUM_CONFIG)
        ]
        kit.call(change_metadata(kit.running_nodes, lambda _: Decision(automatic, None)))
        throttle = {"leader.replication.throttled.replicas": "*"}
        admin.alter_configs("topic", "orders", configs=throttle)
        result = admin.apply(FILE)
        assert not result.differs
        assert [note.partition(",")[0] for note in result.notes] == [
            "skipped 6 rights",
            "skipped the passwords of 2 users",
        ]
        assert "two = { partitions = 1, replication-factor = 2 }" in admin.export()
    with Cluster.restore(snapshot, 1, apply=FILE) as restored:
        assert restored.in_sync_replicas("two") == (1,)


def test_a_chaos_run_gives_the_topics_of_a_program_the_configs_of_the_file() -> None:
    FILE.write_text(example_of("apply.md").replace("partitions = 6", "partitions = 2"))
    scenario = "title = 't'\nwrites_resume_within_s = 9\napply = 'cluster.toml'\n"
    Path("s.toml").write_text(scenario + "[[steps]]\ndo = 'kill'\nnodes = 'leader'")
    program = {"input": "orders", "output": "other"}
    options = make_options("s.toml", program=program, keep=Path("run"))
    with Cluster(1) as kit, Admin(kit.bootstrap_servers) as admin:
        ChaosRun(options)._create_topics(kit.bootstrap_servers)
        counts = {each.name: each.partition_count for each in admin.list_topics()}
        assert counts == {"chaos": 6, "invoices": 2, "orders": 6, "other": 6, "ref.prices": 1}
        assert admin.describe_topic("orders").retention_ms == 30 * 86_400_000
    with pytest.raises(InvalidArgument, match="raftlog apply"):
        make_options(bootstrap="127.0.0.1:1", apply=FILE)


def test_up_checks_the_file_before_it_creates_a_cluster() -> None:
    FILE.write_text("[topics.a]\npartitons = 1")
    assert "line 2" in run_here("up", "--dir", "data", "--apply", str(FILE), status=2)[1]
    assert not Path("data").exists()
