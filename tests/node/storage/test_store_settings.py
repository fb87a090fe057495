"""Addresses and credentials of stores.

Every request here goes to a small server of the test itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
import sys
import threading
import traceback
from collections.abc import AsyncIterator, Iterator
from fnmatch import fnmatchcase
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftlog.base.config.archive_url import Bucket, absolute_url, parse_url
from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import ConfigError, ObjectMissing, StoreError
from raftlog.node.broker.archive.partition_progress import is_excluded
from raftlog.node.storage.stores.opening import open_url, store_settings
from raftlog.node.storage.stores.s3_access import access_of
from raftlog.ops.local.security.authority import Authority
from tests.waiting import WAIT_S

KEYS = {"archive.s3.access.key.id": "own-id", "archive.s3.secret.access.key": "hunter2"}
NODE = {"node.id": "1", "process.roles": "broker", "controller.quorum.voters": "0@localhost:9093"}


class Handler(BaseHTTPRequestHandler):
    """An S3 server that ignores conditions.

    With `refusal` it repeats the request in an error, as Amazon S3 does.
    """

    server: Any

    def answer(self) -> None:
        self.server.requests.append((self.command, self.path, str(self.headers).lower()))
        content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.command == "PUT":
            self.server.objects[self.path] = content
        status, body = (
            (200, b"")
            if self.path in self.server.objects
            else (404, b"<Error><Code>NoSuchKey</Code></Error>")
        )
        if self.command == "POST":
            status = 200
            body = (
                b"<InitiateMultipartUploadResult><UploadId>1</UploadId>"
                b"</InitiateMultipartUploadResult>"
            )
        elif self.server.refusal:
            status = self.server.refusal
            body = f"<Error>\n<Request>{self.headers}</Request></Error>".encode()
        self.send_response(status)
        for name, value in {
            "Content-Length": len(body),
            "ETag": '"1"',
            "Last-Modified": self.date_time_string(),
        }.items():
            self.send_header(name, str(value))
        # An abort ends the other requests of its upload.
        with contextlib.suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)

    do_GET = do_PUT = do_HEAD = do_POST = do_DELETE = answer

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def serving(tls: Any = None) -> Iterator[Any]:
    server: Any = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.requests = []
    server.objects = {}
    server.refusal = 0
    server.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    with server:
        try:
            yield server
        finally:
            server.shutdown()


def put(endpoint: str, settings: dict[str, str]) -> None:
    asyncio.run(
        open_url("s3://bucket/shop", {"archive.s3.endpoint": endpoint} | settings).put("a", b"x")
    )


@pytest.mark.parametrize(
    ("url", "place"),
    [
        ("s3://bucket", Bucket("bucket", "")),
        ("S3://bucket/a/b.c/", Bucket("bucket", "a/b.c")),
        ("/mnt/a@b?", "/mnt/a@b?"),
        ("file:///mnt/my%20archive", "/mnt/my archive"),
        ("file:///D:/archive", "D:/archive"),
        ("D:\\archive", "D:\\archive"),
        ("\\\\nas\\share", "\\\\nas\\share"),
    ],
)
def test_urls(url: str, place: Bucket | str) -> None:
    assert parse_url(url) == place


@pytest.mark.parametrize(
    ("name", "text", "error"),
    [
        *(
            ("url", url, "no user, password or query")
            for url in ("s3://id:hunter2@b/x", "s3://id:hunter2/x@b", "s3://b/x?key=hunter2")
        ),
        *(
            ("url", url, "absolute directory")
            for url in (
                "hunter2",
                "~/hunter2",
                "D:hunter2",
                "D:/a\thunter2",
                "s3:/hunter2",
                "id:hunter2@b",
            )
        ),
        *(("url", url, "name of a bucket") for url in ("s3://", "s3://hunter2:9000/b")),
        *(
            ("url", url, "the prefix")
            for url in ("s3://b/../hunter2", "s3://b//hunter2", "s3://b/hunter2 x")
        ),
        *(
            ("url", url, "end with a space")
            for url in ("/hunter2 /", "file:///hunter2%20", "file:///hunter2%C2%A0")
        ),
        ("url", "file:///hunter2%ff", "must be UTF-8"),
        ("url", "gs://id:hunter2@b", "not gs://"),
        ("url", "file://hunter2/x", "three slashes"),
        *(
            ("s3.endpoint", url, "no user, password or query")
            for url in ("https://id:hunter2@host", "https://host/?hunter2")
        ),
        *(
            ("s3.endpoint", url, "must be https://")
            for url in ("hunter2:9000", "http://hunter2:99999", "http://hunter2 x")
        ),
    ],
)
def test_a_wrong_address_is_refused_and_not_repeated(name: str, text: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error) as raised:
        load(overrides=NODE | {f"archive.{name}": text})
    assert "hunter2" not in str(raised.value)


def test_a_tool_takes_a_relative_directory_and_variables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert absolute_url("./archive") == str(tmp_path / "archive")
    environ = {
        "RAFTLOG_ARCHIVE_S3_REGION": "a",
        "RAFTLOG_ARCHIVE_S3_CREDENTIALS": "anonymous",
        "RAFTLOG_NODE_ID": "1",
        "AWS_REGION": "c",
    }
    found = store_settings(
        "s3://b/x/", {"archive.s3.region": "b", "num.partitions": "2"}, environ=environ
    )
    assert found == {
        "archive.url": "s3://b/x",
        "archive.s3.region": "b",
        "archive.s3.credentials": "anonymous",
    }


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({}, "needs credentials"),
        ({"archive.s3.access.key.id": "id"}, "needs both"),
        ({"archive.s3.credentials": "keys"}, "needs both"),
        ({"archive.s3.credentials": "environment"}, "needs both the variables"),
        (KEYS | {"archive.s3.credentials": "anonymous"}, "must not be set"),
        (KEYS | {"archive.s3.access.key.id": "a\nb"}, "printable ASCII"),
        (KEYS | {"archive.s3.region": "a/b"}, "must be a name"),
        (KEYS | {"archive.s3.regoin": "a"}, "did you mean"),
        (KEYS | {"archive.s3.ca.location": "/no/such.pem"}, "can't read"),
        (KEYS | {"archive.s3.ca.location": __file__}, "certificates as PEM"),
    ],
)
def test_credentials_are_chosen_explicitly(
    settings: dict[str, str], error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID", raising=False)
    with pytest.raises(ConfigError, match=error):
        open_url("s3://bucket", {"archive.s3.endpoint": "http://127.0.0.1:1"} | settings)


def test_obstore_is_left_without_keys_only_for_instance() -> None:
    """obstore looks for a role only if it has no keys. No client is made here."""
    environ = {
        "AWS_ACCESS_KEY_ID": "id",
        "AWS_SECRET_ACCESS_KEY": "hunter2",
        "AWS_ROLE_ARN": "role",
        "AWS_REGION": "eu-west-1",
    }
    keys = Settings(
        node_id=1, archive_s3_access_key_id="id", archive_s3_secret_access_key="hunter2"
    )
    for settings in (
        keys,
        *(
            Settings(node_id=1, archive_s3_credentials=source)
            for source in ("environment", "anonymous")
        ),
    ):
        access = access_of(settings, environ)
        assert access.credentials["access_key_id"]
        assert access.credentials["secret_access_key"]
        assert "aws_role_arn" not in access.credentials
        assert access.region == (
            "eu-west-1" if settings.archive_s3_credentials == "environment" else "us-east-1"
        )
        assert "hunter2" not in f"{access!r} {settings!r}"
    assert access_of(
        Settings(node_id=1, archive_s3_credentials="instance"), environ
    ).credentials == {"aws_role_arn": "role"}


@pytest.mark.parametrize(
    "settings", [KEYS, {"archive.s3.credentials": "anonymous"}], ids=["keys", "anonymous"]
)
def test_the_variables_of_aws_are_ignored(
    settings: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving() as server, serving() as other:
        variables = dict.fromkeys(
            ("ENDPOINT_URL_S3", "ENDPOINT_URL", "PROXY_URL", "METADATA_ENDPOINT"), other.url
        )
        variables |= dict.fromkeys(
            (
                "ACCESS_KEY_ID",
                "SECRET_ACCESS_KEY",
                "SESSION_TOKEN",
                "REGION",
                "SERVER_SIDE_ENCRYPTION",
            ),
            "foreign",
        )
        for name, text in variables.items():
            monkeypatch.setenv(f"AWS_{name}", text)
        before = dict(os.environ)
        put(server.url, settings)
    ((_, path, headers),) = server.requests
    assert (path, other.requests, dict(os.environ) == before) == ("/bucket/shop/a", [], True)
    assert "foreign" not in headers
    assert "credential=own-id/" in headers if settings is KEYS else "authorization" not in headers


@pytest.mark.parametrize("status", [403, 404, 503], ids="status={}".format)
def test_an_error_does_not_repeat_credentials_from_the_environment(
    status: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # It also ends the retries, which are counted here.
    monkeypatch.setattr("raftlog.node.storage.stores.s3.CONNECT_S_MAX", WAIT_S)
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN"):
        monkeypatch.setenv(f"AWS_{name}", "hunter2")
    with (
        serving() as server,
        pytest.raises(
            StoreError, match=f"^s3://bucket/shop/a at .*: the server answered {status}"
        ) as raised,
    ):
        server.refusal = status
        put(server.url, {"archive.s3.credentials": "environment"})
    assert "x-amz-security-token: hunter2" in server.requests[0][2]
    assert len(server.requests) == (3 if status == 503 else 1)
    assert not isinstance(raised.value, ObjectMissing)
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


def test_only_a_server_of_s3_can_say_that_an_object_is_missing() -> None:
    async def size(endpoint: str) -> int:
        return await open_url("s3://bucket", KEYS | {"archive.s3.endpoint": endpoint}).size("a")

    with serving() as server:
        with pytest.raises(ObjectMissing):
            asyncio.run(size(server.url))
        server.refusal = 404
        with pytest.raises(StoreError, match=r"answered 404; check archive\.s3\.endpoint$"):
            asyncio.run(size(server.url))


def test_an_upload_takes_few_parts_ahead_and_is_aborted_if_one_is_refused() -> None:
    blocks = iter([bytes(2**20)] * 100)

    async def parts() -> AsyncIterator[bytes]:
        for block in blocks:
            yield block

    with serving() as server, pytest.raises(StoreError, match="answered 403"):
        server.refusal = 403
        asyncio.run(
            open_url("s3://bucket", KEYS | {"archive.s3.endpoint": server.url}).put_parts(
                "a", parts
            )
        )
    assert len(list(blocks)) >= 100 - 12
    assert [request[:2] for request in server.requests if request[0] != "PUT"] == [
        ("POST", "/bucket/a?uploads="),
        ("DELETE", "/bucket/a?uploadId=1"),
    ]


def test_a_server_that_ignores_conditions_is_noticed(caplog: pytest.LogCaptureFixture) -> None:
    async def create(endpoint: str) -> list[bool]:
        store = open_url("s3://bucket", KEYS | {"archive.s3.endpoint": endpoint})
        return [
            await store.create(key, content)
            for key, content in (("a", b"1"), ("a", b"2"), ("b", b"3"))
        ]

    with serving() as server:
        assert asyncio.run(create(server.url)) == [True, False, True]
    assert server.objects == {"/bucket/a": b"1", "/bucket/b": b"3"}
    assert caplog.text.count("does not obey If-None-Match") == 1


def test_an_own_authority_is_trusted_only_if_it_is_set(tmp_path: Path) -> None:
    authority = Authority.create("test")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    (tmp_path / "ca.pem").write_text(authority.certificate)
    (tmp_path / "server.pem").write_text(authority.issue("server", ("127.0.0.1",)))
    tls.load_cert_chain(tmp_path / "server.pem")
    with serving(tls) as server:
        with pytest.raises(StoreError, match=r"not trusted; see archive\.s3\.ca\.location$"):
            put(server.url, KEYS)
        put(server.url, KEYS | {"archive.s3.ca.location": str(tmp_path / "ca.pem")})
    assert server.objects == {"/bucket/shop/a": b"x"}


def test_a_server_that_is_down_or_silent_is_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.node.storage.stores.s3.RETRIES_MAX", 0)
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
        with pytest.raises(StoreError, match=r"the connection was refused$"):
            put(endpoint, KEYS)
        silent.listen()
        monkeypatch.setattr("raftlog.node.storage.stores.s3.SILENCE_S_MAX", 0.05)
        with pytest.raises(StoreError, match=r"it did not answer in time$"):
            put(endpoint, KEYS)


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "obstore", None)
    monkeypatch.delitem(sys.modules, "raftlog.node.storage.stores.s3", raising=False)
    with pytest.raises(
        ConfigError,
        match=r"^an archive in a bucket needs the package obstore; install it with: .*\[s3\]",
    ):
        open_url("s3://bucket", KEYS | {"archive.s3.endpoint": "http://127.0.0.1:1"})


@pytest.mark.parametrize("name", ["http_proxy", "ALL_PROXY"])
def test_an_error_names_the_variable_of_a_proxy(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for other in [each for each in os.environ if each.lower().endswith("_proxy")]:
        monkeypatch.delenv(other)
    with serving() as server, serving() as proxy:
        monkeypatch.setenv(name, proxy.url)
        proxy.refusal = 403
        with pytest.raises(StoreError, match=f"the proxy in the variable {name}"):
            put(server.url, KEYS)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        put(server.url, KEYS)


def test_a_path_that_the_locale_cannot_encode_is_an_outage(tmp_path: Path) -> None:
    unencodable = UnicodeEncodeError("ascii", "ä", 0, 1, "ordinal not in range(128)")
    with (
        mock.patch("raftlog.node.storage.stores.directory.open_file", side_effect=unencodable),
        pytest.raises(StoreError, match="PYTHONUTF8=1"),
    ):
        asyncio.run(open_url(str(tmp_path)).get("a"))


def test_too_many_partitions_for_the_remote_metadata_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"num\.partitions"):
        load(
            overrides=NODE
            | {"rlmm.config.remote.log.metadata.topic.num.partitions": str(2**31 - 1)}
        )


def test_only_patterns_that_may_match_are_compiled() -> None:
    settings = load(
        overrides=NODE
        | {
            "archive.exclude.topics": ",".join(
                [*(f"team{number}-*" for number in range(3000)), "[ab]?c", "*[!x]z"]
            )
        }
    )
    with mock.patch(
        "raftlog.node.broker.archive.partition_progress.fnmatchcase", wraps=fnmatchcase
    ) as matching:
        assert [is_excluded(topic, settings) for topic in ("team2999-a", "bxc", "yz", "xz")] == [
            True,
            True,
            True,
            False,
        ]
    assert matching.call_count < 10
