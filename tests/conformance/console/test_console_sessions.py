"""Sessions, the rights that pages state, and forms after an error, on a cluster with logins."""

from __future__ import annotations

import html
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest
from starlette.testclient import TestClient

from raftlog import Admin
from raftlog.clients.connection.session import Session
from raftlog.ops.console import accounts
from raftlog.ops.console.server import make_app
from raftlog.testing import Cluster
from tests.clients.admin.test_access import SETTINGS, log_in
from tests.in_process import run_here
from tests.waiting import catch_up, eventually


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, SETTINGS | {"super.users": "User:root;User:ANONYMOUS;User:boss"}) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster, tmp_path: Path) -> Iterator[Admin]:
    with log_in(cluster, tmp_path, "root", "pw", "PLAIN") as opened:
        yield opened


@pytest.fixture
def browser(cluster: Cluster, admin: Admin, tmp_path: Path) -> Iterator[TestClient]:
    """A browser that has opened the key of a console whose own login is `boss`."""
    admin.set_password("boss", password="pw")
    catch_up(cluster)
    log_in(cluster, tmp_path, "boss", "pw").close()
    session = Session(cluster.bootstrap_servers, timeout_s=60, config=tmp_path / "boss.properties")
    with TestClient(make_app(session, key="key"), base_url="http://localhost") as client:
        client.get("/access?access=key")
        yield client


def sign_in(browser: TestClient, cluster: Cluster, admin: Admin, user: str) -> None:
    admin.set_password(user, password="pw")
    admin.create_acls(user, operations="all", cluster=True)
    catch_up(cluster)
    assert "Sign out" in browser.post("/sign-in", data={"user": user, "password": "pw"}).text


def test_a_change_needs_the_current_password(
    browser: TestClient, cluster: Cluster, admin: Admin
) -> None:
    sign_in(browser, cluster, admin, "ann")
    admin.set_password("ann", password="other")
    catch_up(cluster)
    new = {"user": "late", "password": "pw", "mechanism": "SCRAM-SHA-512"}
    page = browser.post("/access", data=new)
    assert page.url.path == "/sign-in"
    assert "Your session has ended" in page.text
    assert "late" not in [user.name for user in admin.list_users()]


def test_reading_needs_the_current_password(
    browser: TestClient, cluster: Cluster, admin: Admin
) -> None:
    sign_in(browser, cluster, admin, "ben")
    admin.set_password("ben", password="other")
    eventually(lambda: browser.get("/access").url.path == "/sign-in")


def test_a_user_who_changes_its_password_signs_in_again(
    browser: TestClient, cluster: Cluster, admin: Admin
) -> None:
    sign_in(browser, cluster, admin, "cat")
    page = browser.post("/access/users/cat", data={"password": "other"})
    assert page.url.path == "/sign-in"
    assert "cat has a new password" in page.text


def test_an_idle_session_expires(browser: TestClient, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(accounts, "IDLE_S_MAX", -1)
        assert "Your session has ended" in browser.get("/access").text
    assert browser.get("/access").url.path == "/sign-in"


def test_the_login_of_the_console_is_changed_only_with_its_file(
    browser: TestClient, cluster: Cluster
) -> None:
    for fields in ({"password": "other"}, {"action": "delete", "name": "boss"}):
        page = browser.post("/access/users/boss", data=fields).text
        assert "nothing was changed: the console logs in as boss" in page
    (command,) = re.findall(r"<code>raftlog (users set .*?)</code>", page)
    run_here(*shlex.split(html.unescape(command)), "--yes")
    catch_up(cluster)
    assert "was created" in browser.post("/create-topic", data={"name": "after"}).text


def test_rights_are_stated_as_the_authorizer_decides(browser: TestClient, admin: Admin) -> None:
    admin.create_acls("*", operations="read", topics="orders")
    admin.create_acls("*", operations="write", topics="orders", permission="deny")
    admin.alter_quotas(user="*", quotas={"producer_byte_rate": 2**30})
    eventually(lambda: "1.0 GiB/s" in browser.get("/access/users/dan").text)
    for path in ("/access/users/dan", "/access/acls?user=dan"):
        page = browser.get(path).text
        assert page.count(">everybody<") == 2
        assert "a super user" not in page
        assert "What no ACL allows is refused" in page
    page = browser.get("/access/users/boss").text
    assert "is a super user" in page
    assert page.count("does not apply to a super user") == 1

    acl = {"user": "dan", "type": "topic", "name": "orders", "operation": "write"}
    assert "another one overrides it" in browser.post("/access/acls", data=acl).text
    denial = acl | {"user": "boss", "permission": "deny"}
    assert "has no effect" in browser.post("/access/acls", data=denial).text


def test_an_impossible_acl_is_refused_and_stays_in_its_form(
    browser: TestClient, admin: Admin
) -> None:
    acl = {"user": "eve", "type": "topic", "name": "t", "operation": "read", "permission": "allow"}
    for wrong, kept in (
        ({"type": "group", "operation": "write"}, 'value="write" checked'),
        ({"type": "cluster", "name": ""}, '<option selected="">cluster<'),
        ({"type": "cluster", "operation": "alter"}, 'value="alter" checked'),
        ({"name": 'a b/c"<'}, 'value="a b/c&quot;&lt;"'),
        ({"host": "not an address"}, 'value="not an address"'),
    ):
        page = browser.post("/access/acls", data=acl | wrong).text
        assert 'role="alert"' in page, wrong
        assert page.count(kept) == 1, wrong
    assert admin.list_acls("eve") == []
    assert "not an address" not in browser.get("/access/acls").text


def test_forms_keep_their_input_after_an_error(browser: TestClient, admin: Admin) -> None:
    admin.create_topic("kept")
    for path, fields, name in (
        ("/topics/kept/settings", {"name": "retention.ms", "value": "12xyz"}, "value"),
        ("/topics/kept/settings", {"name": "cleanup.policy", "value": "shred"}, "value"),
        ("/topics/kept/partitions", {"count": "many"}, "count"),
        ("/access/quotas", {"user": "a", "quota": "producer_byte_rate", "value": "much"}, "value"),
        ("/access", {"user": "boss", "password": "hush", "mechanism": "SCRAM-SHA-256"}, "user"),
    ):
        page = browser.post(path, data=fields).text
        assert 'role="alert"' in page, fields
        assert len(re.findall(f'name="{name}"[^>]* value="{fields[name]}"', page)) == 1, fields
        assert "hush" not in page

    answer = browser.get("/topics/kept", params={"offset": "abc", "text": "paid"})
    assert answer.status_code == 400
    assert 'name="offset" value="abc"' in answer.text
    assert 'name="text" value="paid"' in answer.text
    assert "<table" not in answer.text
