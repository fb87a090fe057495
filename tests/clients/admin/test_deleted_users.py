"""Deleting a user ends its access: on each node, in the registry and in the console."""

from __future__ import annotations

import base64
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from starlette.testclient import TestClient

from raftlog import Admin, ClientError, InvalidArgument, NotAuthorized, NotFound
from raftlog.base.codes import ApiKey
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import WireClient
from raftlog.clients.registry.embedded import EmbeddedRegistry
from raftlog.ops.console.server import make_app
from raftlog.testing import Cluster
from tests.clients.admin.test_access import SETTINGS, log_in
from tests.in_process import run_here
from tests.waiting import catch_up, eventually

AS_TOKEN = ' tokenauth="true"'


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(2, SETTINGS) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster, tmp_path: Path) -> Iterator[Admin]:
    with log_in(cluster, tmp_path, "root", "pw", "PLAIN") as opened:
        yield opened


def session_of(cluster: Cluster, folder: Path, user: str) -> Session:
    """Return a session with the file that `log_in` has written."""
    return Session(cluster.bootstrap_servers, timeout_s=60, config=folder / f"{user}.properties")


def to_each_node(brokers: Brokers) -> list[WireClient]:
    return [brokers.client(node_id) for node_id in brokers.node_ids()]


def is_served(client: WireClient) -> bool:
    try:
        client.request(ApiKey.LIST_GROUPS, {"states_filter": [], "types_filter": []})
    except ClientError:
        return False
    return True


def acls_of(admin: Admin, *users: str) -> list[str]:
    return [str(acl) for user in users for acl in admin.list_acls(user)]


def test_sessions_and_tokens_end_with_the_last_credential(
    cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    admin.set_password("anna", password="pw")
    catch_up(cluster)
    with log_in(cluster, tmp_path, "anna", "pw") as anna:
        token = anna.create_token()
    others = admin.create_token(renewers=["anna", "bert"])
    catch_up(cluster)
    with (
        log_in(cluster, tmp_path, token.token_id, token.secret, options=AS_TOKEN) as by_token,
        Brokers(session_of(cluster, tmp_path, "anna")) as first,
        Brokers(session_of(cluster, tmp_path, token.token_id)) as second,
        Brokers(session_of(cluster, tmp_path, "root")) as third,
    ):
        connections = [*to_each_node(first), *to_each_node(second)]
        of_others = to_each_node(third)
        admin.set_password("anna", password="new")
        admin.set_password("anna", password="new", mechanism="SCRAM-SHA-256")
        change = {"deletions": [{"name": "anna", "mechanism": 2}], "upsertions": []}
        third.ask_controller(ApiKey.ALTER_USER_SCRAM_CREDENTIALS, change)
        catch_up(cluster)
        assert list(map(is_served, connections)) == [True] * 4

        admin.delete_user("anna")
        admin.set_password("anna", password="pw")
        catch_up(cluster)
        assert not any(map(is_served, connections))
        assert all(map(is_served, of_others))
        with pytest.raises(ClientError, match="failed"):
            by_token.list_topics()
    (left,) = admin.list_tokens()
    assert (left.token_id, left.renewers) == (others.token_id, ("User:bert",))


def test_grants_are_removed_and_denials_stay(
    cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    for user in ("cara", "*"):
        admin.set_password(user, password="pw")
        admin.create_acls(user, operations="read", topics="menu-*", groups="g", host="10.0.0.1")
    admin.create_acls("cara", operations="read", topics="menu-secret", permission="deny")
    catch_up(cluster)
    before = acls_of(admin, "cara")
    config = f"--client-config={tmp_path / 'root.properties'}"
    delete = ("-b", cluster.bootstrap_servers, config, "--timeout=60", "users", "delete", "--yes")

    run_here(*delete, "cara", "--keep-acls")
    admin.set_password("cara", password="pw")
    catch_up(cluster)
    assert acls_of(admin, "cara") == before

    run_here(*delete, "cara")
    admin.delete_user("*")
    catch_up(cluster)
    assert acls_of(admin, "cara", "Deleted:cara") == ["deny cara to read topic menu-secret"]
    assert len(acls_of(admin, "*")) == 2


def test_no_resource_opens_to_everybody(tmp_path: Path) -> None:
    with (
        Cluster(1, SETTINGS | {"allow.everyone.if.no.acl.found": "true"}) as cluster,
        log_in(cluster, tmp_path, "root", "pw", "PLAIN") as admin,
    ):
        for topic in ("salaries", "tax-2027", "menu"):
            admin.create_topic(topic, partitions=1)
        admin.set_password("dora", password="pw")
        admin.create_acls("dora", operations="read", topics=["salaries", "tax-*"])
        admin.delete_user("dora")
        assert acls_of(admin, "dora") == []

        admin.set_password("dora", password="pw")
        with log_in(cluster, tmp_path, "dora", "pw") as namesake:
            assert [topic.name for topic in namesake.list_topics()] == ["menu"]
            with pytest.raises(NotAuthorized):
                namesake.list_partitions("salaries")
            admin.create_acls("dora", operations="read", topics="salaries")
            assert namesake.list_partitions("salaries")


def test_acls_that_are_still_needed_are_not_removed(
    cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    admin.set_password("erik", password="pw")
    admin.create_acls("erik", operations=["alter", "cluster-action"], cluster=True)
    catch_up(cluster)
    with pytest.raises(InvalidArgument, match="nodes may need"):
        admin.delete_user("erik")
    admin.delete_acls("erik", operations="cluster-action")
    catch_up(cluster)
    with log_in(cluster, tmp_path, "erik", "pw") as erik:
        with pytest.raises(InvalidArgument, match="its own ACLs"):
            erik.delete_user("erik")
        erik.delete_user("erik", keep_acls=True)  # It still gets the response.
    catch_up(cluster)
    with pytest.raises(NotFound):
        admin.describe_user("erik")


def test_the_console_and_the_registry_forget_a_login(
    cluster: Cluster, admin: Admin, tmp_path: Path
) -> None:
    def status_of(url: str, method: str = "GET") -> int:
        login = {"Authorization": "Basic " + base64.b64encode(b"fay:pw").decode()}
        try:
            with urllib.request.urlopen(urllib.request.Request(url, None, login, method=method)):
                return 200
        except urllib.error.HTTPError as error:
            error.close()
            return error.code

    for user in ("fay", "gus"):
        admin.set_password(user, password="pw")
    admin.create_acls("gus", operations="all", topics="_schemas")
    catch_up(cluster)
    log_in(cluster, tmp_path, "gus", "pw").close()
    session = session_of(cluster, tmp_path, "gus")
    app = make_app(session, key="key")
    with TestClient(app, base_url="http://localhost") as browser:
        with closing(EmbeddedRegistry(session)) as registry:
            assert status_of(f"{registry.url}/subjects/orders-value", "DELETE") == 403
            assert status_of(f"{registry.url}/schemas/types") == 200
            browser.post("/sign-in", data={"user": "fay", "password": "pw"})
            assert browser.get("/topics").url.path == "/topics"

            admin.delete_user("fay")
            eventually(lambda: browser.get("/topics").url.path == "/sign-in")
            eventually(lambda: status_of(f"{registry.url}/schemas/types") == 401)

        assert browser.get("/topics?access=key").status_code == 200
        admin.delete_user("gus")
        eventually(lambda: "the login as &#39;gus&#39; failed" in browser.get("/topics").text)
