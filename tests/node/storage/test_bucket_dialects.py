"""Buckets that lack a part of the S3 API, or contain foreign objects.

The fake server answers as users report that real stores do.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import socket
import struct
import threading
from collections.abc import AsyncIterator, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote

import pytest

from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ConfigError, StoreError, StoreFull
from raftlog.node.storage.stores.opening import open_url
from raftlog.node.storage.stores.s3 import REPEATS_MAX

# Instead of a status: the connection ends without a response.
RESET = -1
CLOSE = -2


class Handler(BaseHTTPRequestHandler):
    """A bucket, by default without DeleteObjects.

    The server's `refuses` gets the method and the headers, and may return a status and a code.
    """

    server: Any

    def result(self) -> tuple[int, str]:
        objects = self.server.objects
        path, _, query = self.path.partition("?")
        key = re.sub("^(/bucket/|http://bucket[^/]*/)", "", unquote(path))
        content = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.server.requests.append((self.command, str(self.headers).lower()))
        if refusal := self.server.refuses(*self.server.requests[-1]):
            return refusal
        if "list-type" in query:
            entry = (
                "<Contents><Key>{}</Key><Size>{}</Size>"
                "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            )
            entries = "".join(entry.format(name, len(objects[name])) for name in sorted(objects))
            return 200, f"<Result>{entries}</Result>"
        if query == "delete" and self.server.has_bulk_deletion:
            keys = re.findall("<Key>(.*?)</Key>", content.decode())
            for each in keys:
                objects.pop(each, None)
            deleted = "".join(f"<Deleted><Key>{each}</Key></Deleted>" for each in keys)
            return 200, f"<DeleteResult>{deleted}</DeleteResult>"
        if self.command == "POST":
            return (
                (400, "NotImplemented")
                if query == "delete"
                else (200, "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>")
            )
        if self.command == "DELETE" and "uploadId" in query:
            return 200, ""
        if self.command == "PUT":
            if "If-None-Match" in self.headers and key in objects:
                return 412, "PreconditionFailed"
            objects[key] = content
        elif key not in objects:
            return 404, "NoSuchKey"
        elif self.command == "DELETE":
            del objects[key]
        else:
            return 200, objects[key].decode()
        return 200, ""

    def answer(self) -> None:
        status, text = self.result()
        if status == RESET:
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            socket.close(self.connection.detach())
        if status in (RESET, CLOSE):
            return
        code, _, message = text.partition(": ")
        body = (
            text
            if status == 200
            else f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
        ).encode()
        self.send_response(status)
        for name, value in {
            "Content-Length": len(body),
            "ETag": '"1"',
            "Last-Modified": self.date_time_string(),
        }.items():
            self.send_header(name, str(value))
        with contextlib.suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)

    do_GET = do_PUT = do_HEAD = do_POST = do_DELETE = answer

    def log_message(self, *_: object) -> None:
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 32


@pytest.fixture
def server() -> Iterator[Any]:
    running: Any = Server(("127.0.0.1", 0), Handler)
    running.requests = []
    running.objects = {}
    running.has_bulk_deletion = False
    running.refuses = lambda *_: None
    threading.Thread(target=running.serve_forever, args=(0.01,), daemon=True).start()
    with running:
        yield running
        running.shutdown()


@pytest.fixture
def store(server: Any) -> ObjectStore:
    keys = {"archive.s3.access.key.id": "id", "archive.s3.secret.access.key": "secret"}
    return open_url(
        "s3://bucket/shop", keys | {"archive.s3.endpoint": f"http://127.0.0.1:{server.server_port}"}
    )


def without_conditions(_method: str, headers: str) -> tuple[int, str] | None:
    return (501, "NotImplemented") if "if-none-match" in headers else None


def listed(store: ObjectStore) -> list[str]:
    async def keys() -> list[str]:
        return [stored.key async for stored in store.list("")]

    return asyncio.run(keys())


def test_a_server_that_refuses_conditions_gets_plain_writes(
    server: Any, store: ObjectStore, caplog: pytest.LogCaptureFixture
) -> None:
    server.refuses = without_conditions
    assert [asyncio.run(store.create("a", content)) for content in (b"1", b"2")] == [True, False]
    assert server.objects == {"shop/a": b"1"}
    assert caplog.text.count("does not obey If-None-Match") == 1


def test_a_server_that_has_obeyed_conditions_gets_no_plain_write(
    server: Any, store: ObjectStore
) -> None:
    assert asyncio.run(store.create("a", b"1"))
    server.refuses = without_conditions
    with pytest.raises(StoreError, match="501 NotImplemented; it lacks a part of the S3 API"):
        asyncio.run(store.create("a", b"2"))
    assert server.objects == {"shop/a": b"1"}


def test_keys_are_deleted_one_by_one_if_the_server_needs_that(
    server: Any, store: ObjectStore
) -> None:
    server.objects.update({f"shop/{number}": b"x" for number in range(13)})
    asyncio.run(store.delete(["missing", *map(str, range(12))]))
    server.refuses = lambda *_: (403, "AccessDenied")
    with pytest.raises(StoreError, match=r"shop/12 .* AccessDenied"):
        asyncio.run(store.delete(["12"]))
    assert list(server.objects) == ["shop/12"]
    assert [method for method, _ in server.requests] == ["POST", *["DELETE"] * 14]


@pytest.mark.parametrize(
    "answer",
    [(400, "InvalidArgument"), (400, "InvalidRequest"), (405, "MethodNotAllowed")],
    ids=lambda answer: answer[1],
)
def test_any_refusal_of_the_bulk_request_leads_to_single_deletions(
    server: Any, store: ObjectStore, answer: tuple[int, str]
) -> None:
    server.objects["shop/a"] = b"x"
    server.refuses = lambda method, _: answer if method == "POST" else None
    asyncio.run(store.delete(["a"]))
    assert not server.objects


@pytest.mark.parametrize("code", ["InvalidRequest", "MissingContentMD5"])
def test_checksums_are_sent_once_the_server_needs_them(
    server: Any, store: ObjectStore, code: str
) -> None:
    async def parts() -> AsyncIterator[bytes]:
        yield bytes(6 * 2**20)

    server.refuses = lambda method, headers: (
        (400, code) if method == "PUT" and "x-amz-checksum-sha256" not in headers else None
    )
    assert asyncio.run(store.create("a", b"1"))
    asyncio.run(store.put_parts("b", parts))
    assert sum(bool(server.refuses(*request)) for request in server.requests) == 1


def test_checksums_that_do_not_help_are_not_kept(server: Any, store: ObjectStore) -> None:
    server.refuses = lambda *_: (400, "InvalidRequest")
    for _ in range(2):
        with pytest.raises(StoreError, match="InvalidRequest"):
            asyncio.run(store.put("a", b"1"))
    assert ["x-amz-checksum" in headers for _, headers in server.requests] == [False, True] * 2


@pytest.mark.parametrize("key", ["shop/notes//readme.txt", "shop/a/../b", 'shop/a"\nb'])
def test_a_key_that_stops_the_listing_is_named(server: Any, store: ObjectStore, key: str) -> None:
    server.objects[key] = b"x"
    with pytest.raises(StoreError, match=f"the key {re.escape(repr(key))}.* move or delete it"):
        listed(store)


def test_folders_are_not_listed_but_empty_objects_are(server: Any, store: ObjectStore) -> None:
    server.objects.update(
        dict.fromkeys(["shop/", "shop/a/", "shop/a/empty", "shop/b/", "shop/b/c/"], b"")
    )
    assert listed(store) == ["a/empty"]


def test_an_object_in_cold_storage_is_explained(server: Any, store: ObjectStore) -> None:
    server.refuses = lambda *_: (403, "InvalidObjectState")
    with pytest.raises(
        StoreError, match="403 InvalidObjectState; the object is in a cold storage class"
    ):
        asyncio.run(store.get("a"))


@pytest.mark.parametrize(
    "answer",
    [(403, "QuotaExceeded"), (507, "XMinioStorageFull"), (400, "XMinioAdminBucketQuotaExceeded")],
    ids=lambda answer: answer[1],
)
def test_a_full_bucket_is_no_outage(
    server: Any, store: ObjectStore, answer: tuple[int, str]
) -> None:
    server.refuses = lambda *_: answer
    with pytest.raises(StoreFull, match="s3://bucket/shop is full"):
        asyncio.run(store.put("a", b"1"))


@pytest.mark.parametrize(
    ("answer", "is_full"),
    [
        pytest.param((400, "InvalidRequest: Bucket quota exceeded"), True, id="bucket-quota"),
        pytest.param(
            (403, "AccessDenied: Cannot upload files, storage cap exceeded"), True, id="storage-cap"
        ),
        pytest.param((403, "AccessDenied: Bucket size quota is reached"), True, id="size-quota"),
        pytest.param((403, "AccessDenied: Transaction cap exceeded"), False, id="transaction-cap"),
    ],
)
def test_a_quota_may_be_named_only_in_the_message(
    server: Any, store: ObjectStore, answer: tuple[int, str], is_full: bool
) -> None:
    server.refuses = lambda *_: answer
    with pytest.raises(StoreError) as raised:
        asyncio.run(store.put("a", b"1"))
    assert isinstance(raised.value, StoreFull) is is_full


@pytest.mark.parametrize("ending", [RESET, CLOSE], ids=["reset", "close"])
@pytest.mark.parametrize("has_bulk_deletion", [True, False], ids=["bulk", "single"])
def test_each_request_is_repeated_if_it_got_no_response(
    server: Any, store: ObjectStore, ending: int, has_bulk_deletion: bool
) -> None:
    async def parts() -> AsyncIterator[bytes]:
        yield bytes(6 * 2**20)

    async def use() -> None:
        assert await store.create("a", b"1")
        assert not await store.create("a", b"2")
        assert (await store.size("a"), await store.get("a")) == (1, b"1")
        await store.put("b", b"3")
        assert [stored.key async for stored in store.list("")] == ["a", "b"]
        await store.delete(["a"])
        assert server.objects == {"shop/b": b"3"}
        await store.put_parts("c", parts)

    server.has_bulk_deletion = has_bulk_deletion
    server.refuses = lambda *_: (ending, "") if len(server.requests) % 2 else None
    asyncio.run(use())


def test_a_creation_whose_response_is_lost_counts(server: Any, store: ObjectStore) -> None:
    def create_and_reset(method: str, _headers: str) -> tuple[int, str] | None:
        if method != "PUT" or server.objects:
            return None
        server.objects["shop/a"] = b"1"
        return RESET, ""

    server.refuses = create_and_reset
    assert asyncio.run(store.create("a", b"1"))


def test_repetitions_end(server: Any, store: ObjectStore) -> None:
    server.refuses = lambda *_: (RESET, "")
    with pytest.raises(StoreError, match="the request to the server failed"):
        asyncio.run(store.delete(["a"]))
    assert len(server.requests) == 1 + REPEATS_MAX


def test_the_bucket_can_be_named_in_the_host(
    server: Any, store: ObjectStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server is also the proxy, so that no name is looked up."""
    host = f"bucket.localhost:{server.server_port}"
    server.refuses = lambda _, headers: (
        None if f"host: {host}" in headers else (403, "SecondLevelDomainForbidden")
    )
    with pytest.raises(StoreError, match=r"set archive\.s3\.bucket\.in\.host=true"):
        asyncio.run(store.put("a", b"1"))
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    for name in ("http_proxy", "HTTP_PROXY"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{server.server_port}")
    settings = {
        "archive.s3.access.key.id": "id",
        "archive.s3.secret.access.key": "secret",
        "archive.s3.bucket.in.host": "true",
    }
    with pytest.raises(ConfigError, match="not an IP address"):
        open_url(
            "s3://bucket/shop",
            settings | {"archive.s3.endpoint": f"http://127.0.0.1:{server.server_port}"},
        )
    store = open_url(
        "s3://bucket/shop",
        settings | {"archive.s3.endpoint": f"http://localhost:{server.server_port}"},
    )
    assert asyncio.run(store.create("a", b"1"))
    assert (server.objects, listed(store)) == ({"shop/a": b"1"}, ["a"])
    asyncio.run(store.delete(["a"]))
    assert not server.objects


TIMEOUT = (400, "RequestTimeout")
CONFLICT = (409, "ConditionalRequestConflict")


@pytest.mark.parametrize("answer", [TIMEOUT, CONFLICT], ids=lambda answer: answer[1])
def test_a_write_is_repeated_if_the_server_asks_for_that(
    server: Any, store: ObjectStore, answer: tuple[int, str]
) -> None:
    async def parts() -> AsyncIterator[bytes]:
        yield b"4"

    async def use() -> None:
        assert await store.create("a", b"1")
        assert not await store.create("a", b"1")
        await store.put("b", b"3")
        await store.put_parts("c", parts)
        await store.delete(["b"])

    answers = itertools.cycle([answer, None])
    server.has_bulk_deletion = True
    server.refuses = lambda method, _: next(answers) if method in ("PUT", "POST") else None
    asyncio.run(use())
    assert server.objects == {"shop/a": b"1", "shop/c": b"4"}
    assert "DELETE" not in dict(server.requests)


@pytest.mark.parametrize("answer", [TIMEOUT, CONFLICT], ids=lambda answer: answer[1])
def test_a_lasting_timeout_or_conflict_is_an_error_with_its_own_cause(
    server: Any, store: ObjectStore, answer: tuple[int, str]
) -> None:
    server.refuses = lambda method, _: answer if method == "PUT" else None
    with pytest.raises(StoreError, match=f"{answer[1]}; (the|another) request"):
        asyncio.run(store.create("a", b"1"))


@pytest.mark.parametrize("answer", [TIMEOUT, CONFLICT], ids=lambda answer: answer[1])
@pytest.mark.parametrize("refused", [("POST", 1), ("PUT", 1), ("PUT", 2), ("POST", 2)], ids=str)
def test_a_multipart_upload_begins_again_if_the_server_asks_for_that(
    server: Any, store: ObjectStore, answer: tuple[int, str], refused: tuple[str, int]
) -> None:
    async def parts() -> AsyncIterator[bytes]:
        for _ in range(6):
            yield bytes(2**20)

    counts = {"POST": itertools.count(1), "PUT": itertools.count(1), "DELETE": itertools.count(1)}
    server.refuses = lambda method, _: answer if (method, next(counts[method])) == refused else None
    asyncio.run(store.put_parts("a", parts))

    # The last upload has all parts, between the requests that begin and complete it.
    *_, (begin, _), (_, first), (_, second), (end, _) = server.requests
    sizes = re.findall("^content-length: ([0-9]+)", first + second, re.MULTILINE)
    assert (begin, end, sum(map(int, sizes))) == ("POST", "POST", 6 * 2**20)
    assert len(server.requests) > 4


def test_a_creation_that_loses_a_conflict_does_not_count(server: Any, store: ObjectStore) -> None:
    def let_another_win(method: str, _headers: str) -> tuple[int, str] | None:
        if method != "PUT" or server.objects:
            return None
        server.objects["shop/a"] = b"1"
        return CONFLICT

    server.refuses = let_another_win
    assert not asyncio.run(store.create("a", b"1"))
