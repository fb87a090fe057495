"""The files of new logins, and the ACLs that are refused because they would do nothing."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftlog import Admin, InvalidArgument
from raftlog.base.text.properties import parse_conf
from raftlog.clients.admin import users
from raftlog.clients.connection.errors import NoAnswer
from raftlog.ops.local.security.authority import Authority
from raftlog.ops.local.security.login_files import _trust_of_librdkafka
from raftlog.ops.local.security.protection import trusting
from raftlog.ops.local.up.up_watch import login_problem, poller_of
from raftlog.testing import Cluster
from tests.clients.admin.test_access import SETTINGS, log_in
from tests.in_process import outcome_of, run_here
from tests.waiting import eventually


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, SETTINGS) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster, tmp_path: Path) -> Iterator[Admin]:
    with log_in(cluster, tmp_path, "root", "pw", "PLAIN") as opened:
        yield opened


@pytest.fixture
def root(cluster: Cluster, admin: Admin, tmp_path: Path) -> tuple[str, ...]:
    """The options with which a command runs as the administrator."""
    (config,) = tmp_path.iterdir()
    return "-b", cluster.bootstrap_servers, "--client-config", str(config)


@pytest.fixture
def folder(root: tuple[str, ...], tmp_path: Path) -> Path:
    (tmp_path / "out").mkdir()
    return tmp_path / "out"


def logs_in(config: Path) -> bool:
    return outcome_of("--client-config", str(config), "topics", "list")[0] == 0


def test_a_failure_keeps_the_password_and_its_file(root: tuple[str, ...], folder: Path) -> None:
    config = folder / "shop.properties"
    run_here(*root, "users", "set", "shop", "--out", str(config))
    for target in (folder, config / "below", folder / "shop.json"):
        assert outcome_of(*root, "users", "set", "shop", "-y", "--out", str(target))[0]
    run_here(
        *root, "users", "set", "shop", "--out", str(config), "-y", "--iterations", "1", status=1
    )
    assert list(folder.iterdir()) == [config]
    assert logs_in(config)


def test_a_lost_answer_leaves_the_new_password(
    root: tuple[str, ...], folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    alter = users._alter

    def lose_answer(*arguments: Any) -> None:
        alter(*arguments)
        raise NoAnswer("no answer")

    monkeypatch.setattr(users, "_alter", lose_answer)
    _, errors = run_here(*root, "users", "set", "lost", "--out", str(folder / "a.conf"), status=3)
    (draft,) = folder.iterdir()
    assert str(draft) in errors
    assert logs_in(draft)


def test_the_own_login_is_not_overwritten(root: tuple[str, ...]) -> None:
    own = root[-1]
    for command in (("users", "set", "other"), ("tokens", "create")):
        assert "would be lost" in run_here(*root, *command, "--out", own, status=2)[1]
        run_here(*root, *command, "--out", "-", status=2)
    run_here(*root, "topics", "list")


def test_a_refused_login_is_not_taken_for_a_silent_node(
    cluster: Cluster, root: tuple[str, ...], admin: Admin, folder: Path
) -> None:
    old, new = folder / "old.properties", folder / "new.properties"
    admin.create_acls("chief", operations="all", cluster=True)
    run_here(*root, "users", "set", "chief", "--out", str(old))
    _, errors = run_here(
        "--client-config", str(old), "users", "set", "chief", "-y", "--out", str(new)
    )
    assert f"{old}, with which this command has logged in, still has the old password" in errors

    host, port = cluster.bootstrap_servers.rsplit(":", 1)
    with poller_of({1: (host, int(port))}, old) as poller:
        poller.poll()
        assert f"log in with {old}, so put the current password" in str(login_problem(poller))
        new.replace(old)
        assert poller.poll().answering
        assert login_problem(poller) is None


def test_a_conf_file_is_for_librdkafka(root: tuple[str, ...], folder: Path) -> None:
    from confluent_kafka.admin import AdminClient

    run_here(*root, "users", "set", "native", "--out", str(folder / "native.conf"))
    settings: dict[str, Any] = parse_conf((folder / "native.conf").read_text())
    assert AdminClient(settings).list_topics(timeout=60).brokers


def test_a_conf_file_gets_an_embedded_authority_as_a_file(tmp_path: Path) -> None:
    original = tmp_path / "ca.crt"
    original.write_text(Authority.create("test").certificate)
    settings = _trust_of_librdkafka(trusting(original), tmp_path / "shop.conf")
    assert Path(settings["ssl.ca.location"]).read_text().split() == original.read_text().split()


def test_no_token_is_created_without_its_file(
    root: tuple[str, ...], admin: Admin, folder: Path
) -> None:
    (folder / "plain").touch()
    for target in (folder, folder / "plain" / "below", folder / "token.conf"):
        assert outcome_of(*root, "tokens", "create", "--out", str(target))[0]
    assert admin.list_tokens() == []
    run_here(*root, "tokens", "create", "--out", str(folder / "token.properties"))
    assert logs_in(folder / "token.properties")


@pytest.mark.parametrize(
    "odd",
    [
        {"topics": "eu.*.raw"},
        {"topics": "*.raw"},
        {"topics": "**"},
        {"topics": "a,b"},
        {"topics": "orders "},
        {"topics": "a" * 250},
        {"host": "localhost"},
        {"host": "127.0.0.*"},
        {"host": "127.0.0.1:9092"},
        {"host": "10.0.0.0/33"},
        {"host": "::1"},
        {"host": "0.0.0.0"},
        {"user": "user:x"},
        {"user": "Users:x"},
        {"user": "User: x"},
        {"operations": "cluster-action"},
        {"operations": "write", "topics": (), "groups": "g"},
    ],
    ids=lambda odd: str(odd)[:40],
)
def test_a_rule_that_matches_nothing_is_refused(admin: Admin, odd: dict[str, Any]) -> None:
    rule: dict[str, Any] = {"user": "x", "operations": "read", "topics": "orders"} | odd
    with pytest.raises(InvalidArgument, match=r"^no "):
        admin.create_acls(**rule, permission="deny")
    assert admin.list_acls("x") == []


@pytest.mark.parametrize("name", ["clerk,other", "cle*", "Clerk"])
def test_a_denial_that_misses_a_known_user_is_refused(admin: Admin, name: str) -> None:
    admin.set_password("clerk", password="pw")
    rule: dict[str, Any] = {"operations": "read", "topics": "orders", "permission": "deny"}
    with pytest.raises(InvalidArgument, match="would not deny clerk"):
        admin.create_acls(name, **rule)
    assert admin.create_acls(f"User:{name}", **rule)
    assert admin.create_acls("clerk", **rule)


def test_unusual_rules_that_can_match_are_accepted(admin: Admin) -> None:
    for host in ("0:0:0:0:0:0:0:1", "fd00::/8", "10.1.2.3/8", "*"):
        assert admin.create_acls(
            "a,b*", operations=["read", "write"], topics=".*", groups="g,*h", host=host
        )
    assert admin.delete_acls("user:x", topics="a,b", host="localhost") == []


def test_raftlog_has_no_other_principals_than_users(admin: Admin) -> None:
    with pytest.raises(InvalidArgument, match="write 'User:Group:shop'"):
        admin.create_acls("Group:shop", operations="read", topics="orders")
    assert admin.create_acls("User:Group:shop", operations="read", topics="orders")


def test_a_misspelt_topic_in_a_rule_is_noticed(admin: Admin, root: tuple[str, ...]) -> None:
    admin.create_topic("salaries")
    eventually(lambda: "salaries" in run_here(*root, "topics", "list")[0])
    deny = (*root, "acls", "deny", "typist", "read", "--topic")
    for typo in ("salarise", "salarei*"):
        assert "close to salaries" in run_here(*deny, typo, status=2)[1]
    assert admin.list_acls("typist") == []
    for accepted in (["salarise", "--yes"], ["salaries"], ["sal*"], ["unrelated"]):
        assert not run_here(*deny, *accepted)[1]
    note = run_here(*root, "acls", "allow", "typist", "read", "--topic", "salarise")[1]
    assert "close to salaries" in note


def test_a_mechanism_that_no_listener_offers_is_refused(tmp_path: Path) -> None:
    own = {"listener.name.plaintext.sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256"}
    with (
        Cluster(1, SETTINGS | own) as cluster,
        log_in(cluster, tmp_path, "root", "pw", "PLAIN") as admin,
    ):
        (config,) = tmp_path.iterdir()
        command = ("-b", cluster.bootstrap_servers, "--client-config", str(config), "users", "set")
        assert "--mechanism SCRAM-SHA-256" in run_here(*command, "a", stdin="y\n", status=2)[1]
        assert admin.list_users() == []
        run_here(*command, "a", "--mechanism", "SCRAM-SHA-256", stdin="pw\n")
        run_here(*command, "a", "--yes", stdin="pw\n")
