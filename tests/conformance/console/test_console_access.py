"""The pages of users, ACLs, quotas and transactions, as a browser asks for them."""

from __future__ import annotations

import html
import re
from collections.abc import Iterator
from typing import Final
from urllib.parse import quote

import pytest
from command_line import CommandLine, unique
from confluent_kafka import Producer
from page_forms import hidden_in
from starlette.testclient import TestClient

from raftlog.clients.connection.session import Session
from raftlog.ops.console.page import path_part
from raftlog.ops.console.server import make_app
from raftlog.testing import Cluster

BASE: Final = "http://localhost:8080"
MARKUP: Final = "<script>alert(1)</script>"
SHOWN: Final = "&lt;script&gt;alert(1)&lt;/script&gt;"


@pytest.fixture(scope="module")
def admin_cluster() -> Iterator[Cluster]:
    """A cluster in which ACLs count, and everybody is a super user."""
    authorizer = {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
    }
    with Cluster(1, authorizer) as started:
        yield started


@pytest.fixture(scope="module")
def browser(admin_cluster: Cluster) -> Iterator[TestClient]:
    with TestClient(
        make_app(Session(admin_cluster.bootstrap_servers, timeout_s=60)), base_url=BASE
    ) as client:
        yield client


def message_in(page: str) -> str:
    found = re.search(r'<p class="message \w+" role="\w+">(.*?)</p>', page)
    return found[1] if found else ""


def test_a_user_from_its_creation_to_its_end(browser: TestClient, cli: CommandLine) -> None:
    new = {"user": "alice", "password": "secret", "mechanism": "SCRAM-SHA-512"}
    assert message_in(browser.post("/access", data=new).text).startswith("user alice is created")
    assert "there is already a user alice" in message_in(browser.post("/access", data=new).text)
    assert "the password is empty" in message_in(
        browser.post("/access", data=new | {"user": "bob", "password": ""}).text
    )
    cli("acls", "allow", "alice", "read", "--topic", "orders-*")
    cli("quotas", "set", "producer_byte_rate=1048576", "--user", "alice")
    page = browser.get("/access/users/alice").text
    assert "SCRAM-SHA-512" in page
    assert "orders-*" in page
    assert "1.0 MiB/s" in page
    assert (
        message_in(browser.post("/access/users/alice", data={"password": "other"}).text)
        == "alice has a new password"
    )
    assert (
        "nothing was deleted"
        in browser.post("/access/users/alice", data={"action": "delete", "name": "bob"}).text
    )
    deletion = {"action": "delete", "name": "alice"}
    cli("acls", "allow", "alice", "write", "--topic", "payments")
    page = browser.post("/access/users/alice", data=hidden_in(page, "Delete the") | deletion).text
    assert "the rights of alice have changed" in message_in(page)
    page = browser.post("/access/users/alice", data=hidden_in(page, "Delete the") | deletion).text
    assert "user alice is deleted" in page
    assert cli.json("users", "list") == []


def test_acls(browser: TestClient, cli: CommandLine) -> None:
    allowed = {
        "user": "bob",
        "permission": "allow",
        "type": "topic",
        "name": "bills-*",
        "operation": ["read", "describe"],
    }
    assert (
        message_in(browser.post("/access/acls", data=allowed).text)
        == "bob may read, describe: topic bills-*"
    )
    denied = {
        "user": "*",
        "permission": "deny",
        "type": "group",
        "name": "secret",
        "operation": "all",
        "host": "10.0.0.1",
    }
    assert (
        message_in(browser.post("/access/acls", data=denied).text) == "* may not all: group secret"
    )
    assert browser.get("/access/acls", params={"user": "bob"}).text.count(">Remove<") == 3 + 1
    assert (
        browser.get("/access/acls", params={"name": "bills-2026"}).text.count(">Remove<") == 2 + 1
    ), "the prefix counts for it"
    assert browser.get("/access/acls", params={"type": "group"}).text.count(">Remove<") == 1 + 1
    for row in (each | {"confirmed": "1"} for each in cli.json("acls", "list")):
        assert (
            message_in(browser.post("/access/acls/remove", data=row).text).startswith("removed")
            or row["user"] == "alice"
        )
        assert "was removed before" in browser.post("/access/acls/remove", data=row).text
    assert cli.json("acls", "list") == []
    for wrong in (
        {"user": ""},
        {"operation": "fly"},
        {"operation": []},
        {"type": "x"},
        {"name": ""},
    ):
        assert 'role="alert"' in browser.post("/access/acls", data=allowed | wrong).text, wrong


def test_the_way_back_from_removing_an_acl_keeps_the_user(browser: TestClient) -> None:
    acl = {"user": "a&b+c#d", "type": "topic", "name": "t", "operation": "read", "host": "*"}
    browser.post("/access/acls", data=acl)
    listed = browser.get("/access/acls", params={"user": acl["user"]}).text
    page = browser.post("/access/acls/remove", data=hidden_in(listed, ">Remove<"))
    assert message_in(page.text).startswith("removed")
    assert dict(page.url.params) == {"user": "a&b+c#d"}


def test_quotas(browser: TestClient, cli: CommandLine) -> None:
    given = {
        "user": "carol",
        "client_id": "*",
        "ip": "",
        "quota": "consumer_byte_rate",
        "value": "10MiB",
    }
    assert (
        message_in(browser.post("/access/quotas", data=given).text)
        == "consumer_byte_rate of user carol, client-id * is 10,485,760"
    )
    assert "10.0 MiB/s" in browser.get("/access/quotas").text
    for wrong in (
        {"value": "much"},
        {"user": "", "client_id": ""},
        {"ip": "10.0.0.1"},
        {"quota": "x"},
    ):
        assert 'role="alert"' in browser.post("/access/quotas", data=given | wrong).text, wrong
    removal = hidden_in(browser.get("/access/quotas").text, "carol") | {"action": "remove"}
    for quota, value, number in (
        ("request_percentage", "50 %", "50"),
        ("controller_mutation_rate", "1,500,000/s", "1,500,000"),
        ("consumer_byte_rate", "20.0 MiB/s", "20,971,520"),
    ):
        page = browser.post("/access/quotas", data=given | {"quota": quota, "value": value}).text
        assert message_in(page).endswith(f" is {number}")
    assert "has changed since" in browser.post("/access/quotas", data=removal).text
    for _ in range(3):
        removal = hidden_in(browser.get("/access/quotas").text, "carol") | {"action": "remove"}
        assert "is removed" in browser.post("/access/quotas", data=removal).text
    assert cli.json("quotas", "list", "--user", "carol") == []


def test_an_open_transaction_is_aborted(browser: TestClient, cli: CommandLine) -> None:
    name = f"{unique('pay')}{MARKUP}"
    topic = unique("payments")
    cli("topics", "create", topic)
    producer = Producer(
        {
            "bootstrap.servers": cli.cluster.bootstrap_servers,
            "transactional.id": name,
            "log_level": 0,
        }
    )
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(topic, b"x")
    producer.flush()
    page = browser.get("/access/transactions").text
    assert page.count(SHOWN) >= 2
    assert MARKUP not in page
    assert f"{topic}:0" in page

    def question() -> dict[str, str]:
        links = re.findall(r'href="([^"]*/abort[^"]*)"', browser.get("/access/transactions").text)
        (link,) = (each for each in links if name.removesuffix(MARKUP) in each)
        asked = browser.get(html.unescape(link)).text
        assert MARKUP not in asked
        return hidden_in(asked, "Abort the transaction")

    first = question()
    producer.commit_transaction()
    producer.begin_transaction()
    producer.produce(topic, b"y")
    producer.flush()
    assert "has ended" in browser.post("/access/transactions", data=first).text
    assert "has ended" in browser.get("/access/transactions/abort", params=first).text
    second = question()
    assert "is aborted" in browser.post("/access/transactions", data=second).text
    assert "has ended" in browser.post("/access/transactions", data=second).text
    hanging = {"partition": f"{topic}:0", "offset": "0"}
    asked = browser.get("/access/transactions/abort", params=hanging).text
    assert hidden_in(asked, "Abort the transaction") == hanging
    assert "There are none" in browser.get("/access/transactions?hanging=1").text
    refused = browser.post("/access/transactions", data=hanging).text
    assert "has no open transaction that starts at offset 0" in refused


def test_markup_in_names_stays_text(browser: TestClient, cli: CommandLine) -> None:
    browser.post("/access", data={"user": MARKUP, "password": "x", "mechanism": "SCRAM-SHA-256"})
    cli("acls", "allow", MARKUP, "read", "--group", MARKUP)
    cli("quotas", "set", "producer_byte_rate=1", "--user", MARKUP, "--client-id", MARKUP)
    for path in (
        "/access",
        f"/access/users/{path_part(MARKUP)}",
        "/access/acls",
        f"/access/acls?user={quote(MARKUP)}",
        "/access/quotas",
    ):
        page = browser.get(path).text
        assert SHOWN in page, path
        assert MARKUP not in page, path


def test_a_cluster_without_an_authorizer() -> None:
    with (
        Cluster(1) as cluster,
        TestClient(
            make_app(Session(cluster.bootstrap_servers, timeout_s=60)), base_url=BASE
        ) as browser,
    ):
        page = browser.get("/access/acls").text
        assert "This cluster has no authorizer" in page
        assert "authorizer.class.name=" in page
        assert (
            browser.get("/access").status_code
            == browser.get("/access/users/alice").status_code
            == 200
        )
