"""The command, Python and the console refuse alike, warn alike, and claim only what they know."""

from __future__ import annotations

import html
import re
import shlex
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest
from confluent_kafka import Producer
from page_forms import hidden_in
from starlette.testclient import TestClient

from raftlog import Admin, ClientError, NotAuthorized
from raftlog.clients.connection.session import Session
from raftlog.ops.console.server import make_app
from raftlog.testing import Cluster
from tests.clients.admin.test_access import SETTINGS, log_in
from tests.in_process import outcome_of, run_here
from tests.waiting import catch_up, eventually

UNKNOWN: Final = "the outcome is unknown"
ACL: Final = {"user": "alice", "type": "topic", "name": "orders", "operation": "read"}
QUOTA: Final = {"quota": "producer_byte_rate", "value": "1MiB"}
RATE: Final = {"producer_byte_rate": "1MiB"}


class Change(NamedTuple):
    """One change as a command, a call and a form, and a part of what each of them must say.

    With `page`, the form also has the hidden fields of the one with `button` on that page.
    """

    says: str
    command: str
    call: Callable[[Admin], object]
    path: str
    fields: Mapping[str, str]
    page: str = ""
    button: str = ""


class Answer(NamedTuple):
    has_failed: bool
    text: str


@dataclass
class Login:
    """One user in all three interfaces."""

    admin: Admin
    options: tuple[str, ...]
    browser: TestClient

    def by_command(self, change: Change) -> Answer:
        status, _, errors = outcome_of(*self.options, *shlex.split(change.command), stdin="pw\n")
        return Answer(status != 0, errors)

    def by_python(self, change: Change) -> Answer:
        with warnings.catch_warnings(record=True, action="always") as caught:
            try:
                change.call(self.admin)
            except ClientError as error:
                return Answer(True, str(error))
        return Answer(False, " ".join(str(each.message) for each in caught))

    def by_console(self, change: Change) -> Answer:
        hidden = hidden_in(self.browser.get(change.page).text, change.button) if change.page else {}
        page = self.browser.post(change.path, data={**hidden, **change.fields}).text
        found = re.search(r'<p class="message (good|bad)" role="\w+">(.*?)</p>', page)
        assert found, page
        return Answer(found[1] == "bad", html.unescape(found[2]))

    def page(self, path: str) -> str:
        return html.unescape(self.browser.get(path).text)


@contextmanager
def logged_in(cluster: Cluster, folder: Path, user: str, mechanism: str) -> Iterator[Login]:
    with log_in(cluster, folder, user, "pw", mechanism) as admin:
        config = folder / f"{user}.properties"
        app = make_app(Session(cluster.bootstrap_servers, timeout_s=60, config=config), key="key")
        options = ("-b", cluster.bootstrap_servers, f"--client-config={config}", "--timeout=60")
        with TestClient(app, base_url="http://localhost") as browser:
            browser.get("/access?access=key")
            yield Login(admin, options, browser)


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    settings = {
        "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-512",
        "transaction.state.log.num.partitions": 1,
    }
    with Cluster(1, SETTINGS | settings) as started:
        yield started


@pytest.fixture(scope="module")
def root(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Login]:
    with logged_in(cluster, tmp_path_factory.mktemp("root"), "root", "PLAIN") as login:
        admin = login.admin
        admin.create_topics(["orders", "salaries"], partitions=2)
        for partition, lines in enumerate(("a\nb\nc\n", "d\ne\n")):
            run_here(*login.options, "produce", "orders", f"--partition={partition}", stdin=lines)
        admin.alter_offsets("billing", offsets={("orders", 0): 1})
        for user in ("alice", "blind"):
            admin.set_password(user, password="pw")
        admin.create_acls("alice", operations="read", topics="orders")
        catch_up(cluster)
        yield login


@pytest.fixture(scope="module")
def blind(
    cluster: Cluster, root: Login, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Login]:
    """A user without any right."""
    with logged_in(cluster, tmp_path_factory.mktemp("blind"), "blind", "SCRAM-SHA-512") as login:
        yield login


def answers(login: Login, change: Change) -> list[Answer]:
    found = [login.by_command(change), login.by_python(change), login.by_console(change)]
    assert all(change.says in each.text for each in found), found
    return found


def acl(says: str, **changes: str) -> Change:
    given: dict[str, Any] = ACL | {"permission": "allow"} | changes
    return Change(
        says,
        "acls {permission} '{user}' {operation} --topic '{name}'".format_map(given),
        lambda admin: admin.create_acls(
            given["user"],
            operations=given["operation"],
            topics=given["name"],
            permission=given["permission"],
        ),
        "/access/acls",
        given,
    )


def quota(says: str, kind: str, name: str) -> Change:
    owner: dict[str, Any] = {kind: name}
    return Change(
        says,
        f"quotas set producer_byte_rate=1MiB --{kind} {name}",
        lambda admin: admin.alter_quotas(**owner, quotas=RATE),
        "/access/quotas",
        QUOTA | owner,
    )


def user(says: str, mechanism: str) -> Change:
    return Change(
        says,
        f"users set bob -m {mechanism}",
        lambda admin: admin.set_password("bob", password="pw", mechanism=mechanism),
        "/access",
        {"user": "bob", "password": "pw", "mechanism": mechanism},
    )


def setting(says: str, topic: str, name: str, value: str) -> Change:
    return Change(
        says,
        f"topics alter {topic} -c {name}={value}",
        lambda admin: admin.alter_configs("topic", topic, configs={name: value}),
        f"/topics/{topic}/settings",
        {"name": name, "value": value},
    )


def partitions(says: str, topic: str, total: int) -> Change:
    return Change(
        says,
        f"topics add-partitions {topic} --to {total}",
        lambda admin: admin.add_partitions(topic, total=total),
        f"/topics/{topic}/partitions",
        {"count": str(total)},
    )


def new_topic(says: str, topic: str) -> Change:
    return Change(
        says,
        f"topics create {topic}",
        lambda admin: admin.create_topic(topic),
        "/create-topic",
        {"name": topic},
    )


REFUSALS: Final = (
    user("nobody could log in with SCRAM-SHA-256", "SCRAM-SHA-256"),
    acl("is close to salaries", name="salarise", permission="deny"),
    acl("would not deny alice", user="Alice", permission="deny"),
    acl("no topic can match", name="a,b"),
    acl("no request needs", operation="cluster-action"),
    quota("would limit nobody", "user", "User:alice"),
    quota("an address can't have the quota 'producer_byte_rate'", "ip", "127.0.0.9"),
    setting("Invalid value shred", "orders", "cleanup.policy", "shred"),
    partitions("can't get more partitions", "__consumer_offsets", 500),
    new_topic("already exists", "orders"),
)
WARNINGS: Final = (
    acl("is close to alice", user="alcie"),
    acl("is close to salaries", user="alice", name="salarise"),
    quota("is close to alice", "user", "alcie"),
)
# By the request that makes them.
CHANGES: Final = {
    "AlterUserScramCredentials": user(UNKNOWN, "SCRAM-SHA-512"),
    "CreateAcls": acl(UNKNOWN),
    "AlterClientQuotas": quota(UNKNOWN, "user", "alice"),
    "IncrementalAlterConfigs": setting(UNKNOWN, "orders", "max.message.bytes", "100000"),
    "CreatePartitions": partitions(UNKNOWN, "salaries", 3),
    "CreateTopics": new_topic(UNKNOWN, "late"),
    "OffsetCommit": Change(
        UNKNOWN,
        "groups reset-offsets billing --to-earliest --execute",
        lambda admin: admin.reset_offsets("billing", to="earliest"),
        "/groups/billing/reset",
        {},
        "/groups/billing/reset?to=start",
        'name="plan"',
    ),
    "DeleteGroups": Change(
        UNKNOWN,
        "groups delete billing --yes",
        lambda admin: admin.delete_group("billing"),
        "/groups/billing/reset",
        {"action": "delete", "name": "billing"},
        "/groups/billing/reset",
        'value="delete"',
    ),
    "DeleteRecords": Change(
        UNKNOWN,
        "topics delete-records salaries --all --yes",
        lambda admin: admin.delete_records("salaries", before_offset="latest"),
        "/topics/salaries/delete",
        {"what": "records", "name": "salaries"},
        "/topics/salaries/settings",
        'name="ends"',
    ),
    "DeleteTopics": Change(
        UNKNOWN,
        "topics delete salaries --yes",
        lambda admin: admin.delete_topic("salaries"),
        "/topics/salaries/delete",
        {"what": "topic", "name": "salaries"},
        "/topics/salaries/settings",
        'name="ends"',
    ),
}


@pytest.mark.parametrize("change", REFUSALS, ids=lambda change: change.command)
def test_all_refuse(root: Login, change: Change) -> None:
    def state() -> object:
        return root.admin.list_users(), root.admin.list_acls(), root.admin.list_quotas()

    before = state()
    for answer in answers(root, change):
        assert answer.has_failed
        assert UNKNOWN not in answer.text
    assert state() == before


@pytest.mark.parametrize("change", WARNINGS, ids=lambda change: change.command)
def test_all_warn(root: Login, change: Change) -> None:
    assert not any(each.has_failed for each in answers(root, change))


def test_all_warn_of_a_retention_that_deletes_current_rows(root: Login) -> None:
    unlimited = {"cleanup.policy": "compact,delete", "retention.ms": -1}
    root.admin.create_topic("table", partitions=1)
    change = setting("also deletes the newest record of a key", "table", "retention.ms", "30d")
    for ask in (root.by_command, root.by_python, root.by_console):
        root.admin.alter_configs("topic", "table", configs=unlimited)
        assert change.says in ask(change).text


@pytest.mark.parametrize("api", CHANGES)
def test_all_say_that_the_outcome_is_unknown(cluster: Cluster, root: Login, api: str) -> None:
    with cluster.fail(api, error="REQUEST_TIMED_OUT"):
        assert all(each.has_failed for each in answers(root, CHANGES[api]))
    with cluster.disconnect(api), pytest.MonkeyPatch.context() as patch:
        patch.setattr(root.admin._brokers, "retry_s", 0)
        assert UNKNOWN in root.by_python(CHANGES[api]).text


def test_a_query_has_no_unknown_outcome(cluster: Cluster, root: Login) -> None:
    for api, call in (
        ("CreateTopics", lambda: root.admin.create_topic("late", validate_only=True)),
        ("DescribeClientQuotas", root.admin.list_quotas),
    ):
        with cluster.fail(api, error="REQUEST_TIMED_OUT"), pytest.raises(ClientError) as caught:
            call()
        assert UNKNOWN not in str(caught.value)


def test_a_refusal_can_be_overridden(root: Login) -> None:
    denial = {"user": "blind", "name": "salarise", "permission": "deny", "force": "on"}
    assert not root.by_console(acl("", **denial)).has_failed
    assert root.admin.create_acls(
        "blind", operations="write", topics="salarise", permission="deny", force=True
    )
    assert "no user 'zed' has a password here" in root.by_console(acl("", user="zed")).text


def test_a_new_password_mends_a_user_who_can_not_log_in(
    cluster: Cluster, root: Login, tmp_path: Path
) -> None:
    root.admin.set_password("early", password="old", mechanism="SCRAM-SHA-256", force=True)
    eventually(lambda: "no listener offers it" in root.page("/access/users/early"))
    root.browser.post("/access/users/early", data={"password": "new"})
    catch_up(cluster)
    with log_in(cluster, tmp_path, "early", "new") as early:
        assert early.list_brokers()


@pytest.mark.parametrize(
    ("command", "path"),
    [
        ("topics list", "/topics"),
        ("groups list", "/groups"),
        ("transactions list", "/access/transactions"),
        ("transactions find-hanging", "/access/transactions?hanging=1"),
        ("topics describe sal*", "/topics?search=sal"),
        ("offsets sal*", "/pipeline?search=sal"),
        ("jobs describe copy", "/jobs/copy"),
    ],
)
def test_rights_may_be_why_there_is_none(blind: Login, command: str, path: str) -> None:
    assert "that this user may see" in outcome_of(*blind.options, *command.split())[2]
    page = blind.page(path)
    assert " may see" in page
    assert " yet." not in page


def test_what_is_forbidden_is_not_called_missing(blind: Login) -> None:
    for path in ("/groups/billing", "/groups/billing/reset", "/groups/none"):
        assert blind.browser.get(path).status_code == 403, path
    assert "you may not see how it logs in" in blind.page("/access/users/blind")


def test_a_hidden_transaction_is_not_called_hanging(
    cluster: Cluster, root: Login, tmp_path: Path
) -> None:
    root.admin.create_topic("pay", partitions=1)
    root.admin.set_password("operator", password="pw")
    root.admin.create_acls("operator", operations="all", topics="pay", cluster=True)
    catch_up(cluster)
    login = {"sasl.mechanism": "PLAIN", "sasl.username": "root", "sasl.password": "pw"}
    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap_servers, "transactional.id": "hidden"}
        | {"security.protocol": "SASL_PLAINTEXT", **login}
    )
    producer.init_transactions(60)
    producer.list_topics("pay", 60)
    producer.begin_transaction()
    producer.produce("pay", b"x")
    assert producer.flush(60) == 0
    abort = Change(
        "a transactional id that this user may not see",
        "transactions abort --topic pay:0 --start-offset 0 --yes",
        lambda admin: admin.abort_hanging_transaction(("pay", 0), start_offset=0),
        "/access/transactions",
        {"partition": "pay:0", "offset": "0"},
    )
    with logged_in(cluster, tmp_path, "operator", "SCRAM-SHA-512") as operator:
        assert all(each.has_failed for each in answers(operator, abort))
        with pytest.raises(NotAuthorized, match=abort.says):
            operator.admin.find_hanging_transactions(older_than_ms=0)
    producer.commit_transaction(60)


def test_an_upper_bound_is_not_shown_as_the_lag(root: Login) -> None:
    for path in ("/", "/groups", "/groups/billing", "/topics/orders/groups", "/pipeline"):
        eventually(lambda path=path: re.search(r"up to 4\b", root.page(path)), path)
    assert "up to 4" in root.page("/topics/orders/summary")


def test_signing_in_leads_to_the_page_that_was_asked_for(root: Login) -> None:
    browser = TestClient(root.browser.app, base_url="http://localhost")
    page = browser.get("/access/acls?user=a%26b&access=earlier").text
    assert "The key in this address is not valid" in page
    assert "raftlog status" in page
    for password, expected in (("wrong", "Wrong user or password"), ("pw", 'value="a&amp;b"')):
        (action,) = re.findall(r'action="(/sign-in[^"]*)"', page)
        answer = browser.post(html.unescape(action), data={"user": "root", "password": password})
        page = answer.text
        assert expected in page
    assert (answer.url.path, dict(answer.url.params)) == ("/access/acls", {"user": "a&b"})
    answer = browser.post(
        "/sign-in?next=//localhost/topics",
        data={"user": "root", "password": "pw"},
        follow_redirects=False,
    )
    assert answer.headers["location"] == "/"


@pytest.mark.failover
@pytest.mark.long
def test_the_overview_agrees_with_itself_when_nodes_freeze() -> None:
    with Cluster(3) as three:
        app = make_app(Session(three.bootstrap_servers.split(",")[0], timeout_s=3))
        with TestClient(app, base_url="http://localhost") as browser:

            def findings() -> str:
                return browser.get("/attention", headers={"X-Refresh": "1"}).text

            eventually(
                lambda: "Needs attention" in (page := findings()) and "Examining" not in page
            )
            with three.pause(2, 3):
                eventually(lambda: "2 down" in browser.get("/").text)
                assert "are fine" not in findings()
