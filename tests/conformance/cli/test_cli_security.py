"""`raftlog acls` and `raftlog quotas`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from command_line import CommandLine, produce
from raftlog_cli.commands.records import consume

from raftlog.base.protocol.principals import Principal
from raftlog.clients.connection import session
from raftlog.clients.records.consuming import COMMAND
from raftlog.node.server.dispatch.router import Router
from raftlog.testing import Cluster


@pytest.fixture(scope="module")
def admin_cluster() -> Iterator[Cluster]:
    """A cluster in which the ACLs count.

    Clients with the id `guest` are the user of that name, all others are super users.
    """
    dispatch = Router.dispatch

    def dispatch_guest(router: Router, context: Any, body: memoryview, **options: Any) -> Any:
        if context.client_id == "guest":
            context.principal = Principal("User", "guest")
        return dispatch(router, context, body, **options)

    authorizer = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
    }
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Router, "dispatch", dispatch_guest)
        with Cluster(1, authorizer) as started:
            yield started


def test_allow_deny_list_and_remove(cli: CommandLine) -> None:
    assert cli(
        "acls", "allow", "alice", "read", "describe", "-t", "orders-*", "-g", "billing"
    ).splitlines() == [
        "allowed alice to read topic orders-*",
        "allowed alice to describe topic orders-*",
        "allowed alice to read group billing",
        "allowed alice to describe group billing",
    ]
    assert (
        cli("acls", "deny", "*", "all", "--topic", "orders-secret", "--host", "10.0.0.1")
        == "denied * to all topic orders-secret\n"
    )
    cli("acls", "allow", "bob", "idempotent-write", "--cluster")
    of_topic = cli.json("acls", "list", "--topic", "orders-secret")
    denied = {
        "user": "*",
        "permission": "deny",
        "operation": "all",
        "type": "topic",
        "name": "orders-secret",
        "host": "10.0.0.1",
    }
    allowed = {
        "user": "alice",
        "permission": "allow",
        "operation": "read",
        "type": "topic",
        "name": "orders-*",
        "host": "*",
    }
    assert of_topic == [denied, allowed | {"operation": "describe"}, allowed]
    assert [acl["type"] for acl in cli.json("acls", "list", "--user", "bob")] == ["cluster"]
    assert len(cli("acls", "list").splitlines()) == 1 + 6
    removed = cli.json("acls", "remove", "-u", "alice", "-g", "billing", "--yes")["removed"]
    assert {(acl["operation"], acl["type"], acl["name"]) for acl in removed} == {
        ("read", "group", "billing"),
        ("describe", "group", "billing"),
    }
    assert cli("acls", "remove", "--topic", "orders-*", "--yes") == "removed 2 ACLs\n"
    assert {acl["user"] for acl in cli.json("acls", "list")} == {"*", "bob"}


def test_reading_without_a_group_needs_no_permission_for_groups(
    cli: CommandLine, monkeypatch: pytest.MonkeyPatch
) -> None:
    cli("topics", "create", "public")
    produce(cli.cluster, "public", {0: 1})
    cli("acls", "allow", "guest", "read", "--topic", "public")
    monkeypatch.setattr(consume, "COMMAND", replace(COMMAND, member_client_id="guest"))
    assert cli.json("consume", "public", "-n", "1")["offset"] == 0
    assert cli.errors("consume", "public", "--group", "readers", "-n", "1") == [
        (
            "group readers: FindCoordinator response error: Group authorization failed: "
            "an administrator can allow it with `raftlog acls allow`"
        )
    ]


def test_producing_without_permission(
    cli: CommandLine, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    cli("topics", "create", "private")
    (tmp_path / "records").write_text("a\nb\n")
    monkeypatch.setattr(session, "CLIENT_ID", "guest")
    for acks in ("1", "all"):  # The second one needs a producer id, which the cluster refuses.
        error = json.loads(
            cli(
                "--json",
                "produce",
                "private",
                "--file",
                str(tmp_path / "records"),
                "--acks",
                acks,
                status=1,
            )
        )["error"]
        assert (
            "authorization failed: an administrator can change that with: "
            "`raftlog acls allow`, followed by this user's name and `write --topic private`"
        ) in error


def test_an_acl_that_can_not_exist(cli: CommandLine) -> None:
    assert cli.errors("acls", "allow", ":x", "read", "--topic", "t") == [
        ":x to read topic t: The principal ':x' must have the form User:name"
    ]


def test_set_list_and_unset_quotas(cli: CommandLine) -> None:
    assert cli(
        "quotas",
        "set",
        "producer_byte_rate=1000000",
        "request_percentage=12.5",
        "-u",
        "alice",
        "-c",
        "*",
    ).splitlines() == [
        "set producer_byte_rate of user alice, client-id *",
        "set request_percentage of user alice, client-id *",
    ]
    cli("quotas", "set", "connection_creation_rate=20", "--ip", "*")
    owner = {"user": "alice", "client_id": "*", "ip": None}
    assert cli.json("quotas", "list", "--user", "alice") == [
        owner | {"quota": "producer_byte_rate", "value": 1000000},
        owner | {"quota": "request_percentage", "value": 12.5},
    ]
    assert cli("quotas", "list", "--ip", "*").splitlines()[1].split() == [
        "-",
        "-",
        "*",
        "connection_creation_rate",
        "20",
    ]
    cli("quotas", "unset", "producer_byte_rate", "request_percentage", "-u", "alice", "-c", "*")
    assert cli.json("quotas", "list", "--user", "alice") == []
    assert cli.errors("quotas", "set", "speed=1", "-u", "alice") == [
        "speed of user alice: a user or a client id can't have the quota 'speed', but only "
        "producer_byte_rate, consumer_byte_rate, request_percentage, controller_mutation_rate"
    ]
    assert cli.errors("quotas", "set", "request_percentage=inf", "-u", "alice", status=2) == [
        "request_percentage: 'inf' is not a number"
    ]
