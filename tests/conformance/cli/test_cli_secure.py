"""`raftlog up --secure`, and what it prints for clients.

Such a cluster accepts only TLS with a login.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import os
import re
import shlex
import signal
import socket
import ssl
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import confluent_kafka
import pytest
from confluent_kafka.schema_registry import Schema, SchemaRegistryClient, SchemaRegistryError
from matrix.outcome import wait_for
from raftlog_cli.command import make_session
from raftlog_cli.common_options import Given
from starlette.testclient import TestClient

from raftlog import Admin, NotAuthorized, Record
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.clients.registry.embedded import stopping_registries
from raftlog.node.server.run import DENIALS_FILE
from raftlog.ops.console.queries import Limits
from raftlog.ops.console.server import make_app
from raftlog.ops.local.files.node_files import read_properties
from raftlog.ops.local.ports import free_ports
from tests.in_process import run_here
from tests.pipelines.workers.workers import working
from tests.waiting import eventually

TIMEOUT_S = 120.0
CLI = [sys.executable, "-m", "raftlog_cli"]
# Metadata v0, and HTTP.
STRANGERS_REQUESTS = (
    b"\0\0\0\x0e\0\x03\0\0\0\0\0\x07\0\0\0\0\0\0\r\n\r\n",
    b"GET /metrics HTTP/1.1\r\n\r\n",
)
TLS_ALERT = b"\x15"


@contextlib.contextmanager
def running(directory: Path, *arguments: str) -> Iterator[dict[str, Any]]:
    """Run `raftlog up --secure`, and yield its ready event."""
    command = [*CLI, "--json", "up", "--secure", "--dir", str(directory), *arguments]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        ready = next(
            (event for event in map(json.loads, process.stdout) if event["event"] == "ready"), None
        )
        assert ready is not None, process.stderr.read()
        yield ready
    finally:
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=TIMEOUT_S)
    assert (process.returncode, errors) == (0, "")


def cli(config: Path, *arguments: str, stdin: str = "", status: int = 0) -> str:
    return "".join(
        run_here(
            "--timeout",
            "60",
            "--client-config",
            str(config),
            *arguments,
            stdin=stdin,
            status=status,
        )
    )


def as_process(config: Path, *arguments: str, stdin: str = "") -> str:
    command = [*CLI, "--timeout", "60", "--client-config", str(config), *arguments]
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, (done.stdout, done.stderr)
    return done.stdout + done.stderr


def check_registry(url: str, login: str) -> None:
    """Clients of the schema registry log in as users of the cluster."""
    assert (
        SchemaRegistryClient({"url": url, "basic.auth.user.info": login}).register_schema(
            "orders-value", Schema('"int"', "AVRO")
        )
        == 1
    )
    with pytest.raises(SchemaRegistryError, match="Unauthorized"):
        SchemaRegistryClient({"url": url, "basic.auth.user.info": f"{login}x"}).get_subjects()


def check_registry_that_only_reads(admin: Path, directory: Path, login: str) -> None:
    """A registry may do what the ACLs of its own login allow."""
    reader = directory / "reader.properties"
    cli(admin, "users", "set", "reader", "--out", str(reader))
    cli(admin, "acls", "allow", "reader", "read", "--topic", "_schemas")
    command = [*CLI, "--json", "--client-config", str(reader), "registry", "--port", "0"]
    buffered = os.environ | {"PYTHONUNBUFFERED": ""}  # As for a user, whatever CI has set.
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=buffered)
    try:
        assert process.stdout is not None
        client = SchemaRegistryClient(
            {"url": json.loads(process.stdout.readline())["url"], "basic.auth.user.info": login}
        )
        assert client.get_schema(1).schema_str == '"int"'
        assert client.register_schema("orders-value", Schema('"int"', "AVRO")) == 1, "it is known"
        with pytest.raises(SchemaRegistryError, match="may only read schemas") as refused:
            client.register_schema("orders-value", Schema('"long"', "AVRO"))
        assert refused.value.http_status_code == 403
        stranger = {
            "url": client._rest_client.base_urls[0],
            "basic.auth.user.info": "anna:another password",
        }
        assert SchemaRegistryClient(stranger).get_subjects() == [], (
            "it knows of the ACLs, although it may not read the cluster's settings"
        )
    finally:
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=TIMEOUT_S)


def check_schema_topic(admin: Path) -> None:
    """Programs can't write to the registry's topic.

    For other users with rights on all topics, the doctor's advice closes it.
    """
    with Admin(
        read_properties(admin)["bootstrap.servers"], client_config=admin, timeout_s=60
    ) as owner:

        def advice() -> list[str]:
            return [
                each.fixes[0].command
                for each in owner.diagnose().findings
                if each.check == "schema-topic"
            ]

        assert advice() == []
        owner.create_acls("reader", operations="all", topics="*")
        wait_for(advice, "the ACL")
        (command,) = advice()
        cli(admin, *shlex.split(command)[1:])
        assert advice() == []
    for config in (admin.with_name("app.properties"), admin.parent.with_name("reader.properties")):
        with Admin(
            read_properties(admin)["bootstrap.servers"], client_config=config, timeout_s=60
        ) as user:
            with pytest.raises(NotAuthorized):
                user.produce("_schemas", [Record(None, key="{}")])
            with pytest.raises(NotAuthorized):
                user.delete_topic("_schemas")


def check_schema_permissions(admin: Path, url: str) -> None:
    """A subject follows the ACLs of its topic, also in the console, until the setting is turned
    off.
    """
    owner = f"admin:{read_properties(admin.parent / 'passwords.properties')['admin']}"
    anna = "anna:another password"

    def ask(login: str, method: str, path: str, **body: Any) -> Any:
        headers = {"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"}
        try:
            with urllib.request.urlopen(
                urllib.request.Request(
                    url + path, json.dumps(body).encode(), headers, method=method
                )
            ) as answer:
                return json.load(answer)
        except urllib.error.HTTPError as error:
            return json.load(error)["error_code"]

    def needs(subject: str) -> dict[str, Any]:
        return {
            "schema": '["Part"]',
            "references": [{"name": "Part", "subject": subject, "version": 1}],
        }

    guid = ask(
        owner,
        "POST",
        "/subjects/shop%2Fpart/versions",
        schema='{"type":"fixed","name":"Part","size":1}',
    )["guid"]
    assert ask(owner, "POST", "/subjects/tea-value/versions", **needs("shop/part"))["id"] == 3
    assert ask(owner, "POST", "/subjects/:.hidden:b/versions", schema='"int"')["id"] == 1
    reads = [
        "/subjects/tea-value/versions",
        "/schemas/ids/3",
        "/subjects/shop%2Fpart/versions/1",
        f"/schemas/guids/{guid}",
    ]
    assert [
        ask(anna, "GET", path) for path in (*reads, "/subjects/none/versions", "/config/tea-value")
    ] == [40301] * 6
    assert [ask(anna, "GET", path) for path in ("/subjects", "/schemas", "/contexts")] == [
        [],
        [],
        ["."],
    ]
    cli(admin, "acls", "allow", "anna", "read", "--topic", "tea")
    assert 40301 not in [ask(anna, "GET", path) for path in reads]
    assert ask(anna, "GET", "/subjects") == ["shop/part", "tea-value"]
    assert [
        ask(anna, "POST", "/subjects/tea-value/versions", **body)
        for body in ({"schema": '"int"'}, needs("orders-value"))
    ] == [40301] * 2
    assert ask(anna, "POST", "/subjects/tea-value/versions", **needs("shop/part"))["id"] == 3, (
        "it is known"
    )
    cli(admin, "acls", "allow", "anna", "write", "--topic", "tea")
    assert ask(anna, "POST", "/subjects/tea-key/versions", schema='"int"')["id"] == 1
    changes = [
        ("DELETE", "/subjects/tea-key"),
        ("DELETE", "/subjects/tea-key/versions/1"),
        ("DELETE", "/contexts/.hidden"),
    ]
    changes += [
        (method, f"/{kind}{scope}")
        for method in ("PUT", "DELETE")
        for kind in ("config", "mode")
        for scope in ("", "/tea-key", "/:.tea:")
    ]
    assert {ask(anna, method, path) for method, path in changes} == {40301}
    assert ask(owner, "PUT", "/config/tea-key", alias="orders-value")
    assert ask(anna, "GET", "/subjects/tea-key/versions") == 40301

    with_login = admin.with_name("console.properties")
    with_login.touch(0o600)
    with_login.write_text(f"{admin.read_text()}basic.auth.user.info={owner}\n")
    for registry in ("local", url):
        app = make_app(
            make_session(Given(config=with_login, timeout_s=60)), key="key", registry=registry
        )
        with stopping_registries(), TestClient(app, base_url="http://localhost") as browser:
            browser.post("/sign-in", data={"user": "anna", "password": "another password"})
            assert "tea-value" in (page := browser.get("/schemas").text)
            assert "orders-value" not in page
            assert [
                browser.get(f"/schemas/{topic}-value").status_code for topic in ("tea", "orders")
            ] == [200, 403]

    cli(admin, "configs", "set", "broker", "default", "schema.registry.acls.enable=false")
    wait_for(lambda: "orders-value" in ask(anna, "GET", "/subjects"), "the setting")
    doctor = subprocess.run(
        [*CLI, "--client-config", str(admin), "doctor"],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert "schema.registry.acls.enable=true" in doctor.stdout


@pytest.mark.usefixtures("few_partitions")
def test_a_secure_cluster(tmp_path: Path) -> None:
    first_port = free_ports(2)[0]
    registry_port = free_ports(1)[0]
    security = tmp_path / "security"
    admin = security / "admin.properties"
    anna = tmp_path / "anna.properties"
    with running(
        tmp_path,
        "--nodes",
        "1",
        "--base-port",
        str(first_port),
        "--registry",
        "--registry-port",
        str(registry_port),
    ) as ready:
        cli(admin, "topics", "create", "orders")
        settings = dict(line.strip().split("=", 1) for line in (security / "app.conf").open())
        assert settings["bootstrap.servers"] == ready["bootstrap_servers"]
        producer = confluent_kafka.Producer(settings)
        producer.produce("orders", b"tea")
        assert producer.flush(TIMEOUT_S) == 0
        assert as_process(admin, "consume", "orders") == "tea\n"
        with Admin(ready["bootstrap_servers"], client_config=settings, timeout_s=60) as library:
            assert [record.value for record in library.consume("orders")] == [b"tea"]
            jobs: list[object] = []
            with working(ready["bootstrap_servers"], "orders", jobs.append, client_config=settings):
                eventually(lambda: jobs)
            assert library.describe_configs("topic", "orders"), "queries and mirrors need these"
            library.create_topic("retry.g.__due.t", partitions=1)
            library.delete_records("retry.g.__due.t", before_offset=0)
            library.delete_topics("retry.g.__due.t")
        cli(security / "admin.conf", "users", "set", "anna", "--out", str(anna))
        assert "orders" not in cli(anna, "topics", "list"), "a new user has no rights"
        as_process(admin, "users", "set", "x²😀", stdin="ﬁ 😀\n")
        odd = 'username="x²😀" password="ﬁ 😀"'
        (tmp_path / "odd.properties").write_text(re.sub(r'username=.*"', odd, anna.read_text()))
        assert "TOPIC" in cli(tmp_path / "odd.properties", "topics", "list")
        assert "failed" in cli(
            security / "app.properties", "topics", "delete", "orders", "--yes", status=1
        )
        check_console(admin, password=read_properties(security / "passwords.properties")["app"])
        check_tokens(admin, tmp_path / "token.properties")
        cli(admin, "users", "set", "anna", "--yes", stdin="another password\n")
        assert "the login as 'anna' failed" in cli(anna, "topics", "list", status=1)
        check_that_strangers_are_refused(ready)
        app = f"{settings['sasl.username']}:{settings['sasl.password']}"
        check_registry(f"http://127.0.0.1:{registry_port}", app)
        check_registry_that_only_reads(admin, tmp_path, app)
        check_schema_topic(admin)
        check_schema_permissions(admin, f"http://127.0.0.1:{registry_port}")
        check_console_queries(admin)
        login = base64.b64encode(
            b"prometheus:"
            + read_properties(security / "passwords.properties")["prometheus"].encode()
        ).decode()
        request = urllib.request.Request(
            f"https://{ready['metrics'][0]}/metrics", headers={"Authorization": f"Basic {login}"}
        )
        with urllib.request.urlopen(
            request, context=ssl.create_default_context(cafile=str(security / "ca.pem"))
        ) as answer:
            assert b"kafka_controller_active_controller_count 1.0" in answer.read()
        files = [
            *security.iterdir(),
            *tmp_path.glob("node-*/*.p*"),
            *tmp_path.glob("node-*/data/**/*"),
        ]
        assert [
            path
            for path in files
            if path.is_file() and path.name != DENIALS_FILE and path.stat().st_mode & 0o077
        ] == []
    with running(tmp_path):
        assert "orders" in cli(admin, "topics", "list")


def check_console(admin: Path, *, password: str) -> None:
    """People sign in with their own user, and see what its ACLs allow.

    The key is for the user in the client properties.
    """
    session = make_session(Given(config=admin, timeout_s=60))
    with TestClient(make_app(session, key="key"), base_url="http://localhost") as browser:
        assert browser.get("/topics").url.path == "/sign-in"
        refused = browser.post("/sign-in", data={"user": "app", "password": "wrong"})
        assert refused.status_code == 403
        assert "Wrong user or password" in refused.text
        assert (
            "Sign out" in browser.post("/sign-in", data={"user": "app", "password": password}).text
        )
        assert "orders" in browser.get("/topics").text
        for path, operation in (
            ("", "describe"),
            ("/acls", "describe"),
            ("/quotas", "describe-configs"),
        ):
            assert (
                f"raftlog acls allow app {operation} --cluster"
                in browser.get(f"/access{path}").text
            ), path
        browser.post("/sign-out")
        assert browser.get("/?access=key").url.path == "/"
        quotas = browser.get("/access/quotas")
        assert quotas.status_code == 200
        assert "raftlog acls allow" not in quotas.text


def check_console_queries(admin: Path) -> None:
    """The process of a query has the login of the user, for the cluster and for the registry, and
    not that of the console.
    """
    cli(admin, "topics", "create", "prices")
    cli(admin, "acls", "allow", "anna", "describe", "--topic", "prices")
    app = make_app(make_session(Given(config=admin, timeout_s=60)), key="key", registry="local")
    app.state.queries.limits = Limits(time_s=TIMEOUT_S)
    (schema := admin.parent.parent / "price.avsc").write_text('"long"')
    as_process(
        admin,
        "produce",
        "prices",
        "--registry",
        "local",
        "--schema",
        str(schema),
        stdin="987654321\n",
    )
    with stopping_registries(), TestClient(app, base_url="http://localhost") as browser:
        browser.post("/sign-in", data={"user": "anna", "password": "another password"})
        refused = browser.get("/sql?query=from prices")
        assert refused.status_code == 403, refused.text
        assert "987654321" not in refused.text, refused.text
        assert "not with this login" in browser.get("/topics/prices/summary").text
        cli(admin, "acls", "allow", "anna", "read", "--topic", "prices")
        assert "987654321" in browser.get("/sql?query=from prices").text


def check_tokens(admin: Path, config: Path) -> None:
    cli(admin, "tokens", "create", "--out", str(config), "--renewer", "anna", "--lifetime", "1h")
    (token,) = json.loads(cli(admin, "--json", "tokens", "list"))
    assert (token["owner"], token["renewers"]) == ("User:admin", "User:anna")
    assert "orders" in cli(config, "topics", "list")
    cli(admin, "tokens", "renew", token["id"])
    cli(admin, "tokens", "delete", token["id"])
    assert "failed" in cli(config, "topics", "list", status=1)


def check_that_strangers_are_refused(ready: dict[str, Any]) -> None:
    """Without a login, no port of the nodes answers anything but a refusal."""
    for pid in ready["pids"].values():
        ports = listening_ports(pid)
        assert len(ports) == 3  # For clients, controllers and metrics.
        for port, request, is_encrypted in itertools.product(
            ports, STRANGERS_REQUESTS, (False, True)
        ):
            answer = ask_as_stranger(port, request, is_encrypted=is_encrypted)
            assert not answer or answer.startswith((TLS_ALERT, b"HTTP/1.1 401 Unauthorized\r\n")), (
                port,
                request,
                is_encrypted,
            )


def listening_ports(pid: int) -> set[int]:
    """Return the TCP ports on which a process listens, as the kernel knows them."""
    sockets = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            sockets.add(os.readlink(link))
    rows = [
        line.split()
        for name in ("tcp", "tcp6")
        for line in Path(f"/proc/{pid}/net/{name}").read_text().splitlines()[1:]
    ]
    return {
        int(row[1].rpartition(":")[2], 16)
        for row in rows
        if row[3] == "0A" and f"socket:[{row[9]}]" in sockets
    }


def ask_as_stranger(port: int, request: bytes, *, is_encrypted: bool) -> bytes:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with contextlib.ExitStack() as stack:
        connection = stack.enter_context(
            socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT_S)
        )
        try:
            if is_encrypted:
                connection = stack.enter_context(context.wrap_socket(connection))
            connection.sendall(request)
            return connection.recv(4096)
        except ConnectionError:
            return b""
        except ssl.SSLError as refused:
            assert "CERTIFICATE_REQUIRED" in str(refused)  # The controller's listener.
            return b""


def test_a_cluster_without_protection_stays_as_it_is(tmp_path: Path) -> None:
    (tmp_path / "node-1").mkdir()
    (tmp_path / "node-1" / "server.properties").write_text("node.id=1\n")
    done = subprocess.run(
        [*CLI, "up", "--secure", "--dir", str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert done.returncode == 2
    assert "was created without --secure" in done.stderr


def test_the_session_reads_the_client_properties(tmp_path: Path) -> None:
    (tmp_path / "wrong.properties").write_text("security.protocol=TLS\n")
    with pytest.raises(ClientError, match="'TLS' is not one of PLAINTEXT"):
        assert Session("127.0.0.1:1", config=tmp_path / "wrong.properties").login
