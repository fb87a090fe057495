"""The contract of `ObjectStore`, for a directory and for real S3 servers.

The tests of a cluster on those servers are in this file too, so that all share them.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import logging
import os
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from clusters import minio, seaweed
from clusters.s3_server import BUCKET, S3Server
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource

from raftlog.base.environment import ObjectStore, StoredObject
from raftlog.base.errors import ObjectMissing, StoreError
from raftlog.node.storage.stores.opening import open_url
from raftlog.ops.local.files.archive_options import check_writable
from raftlog.testing import Cluster
from tests.conformance.archive.test_restore import QUICK, restore, send, values_of, wait_for_archive
from tests.restored import in_kit
from tests.waiting import WAIT_S, eventually, until

MIB = 2**20
BLOCK = random.Random(1).randbytes(MIB)
SECRET = "archive.s3.secret.access.key"


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    """Yield SeaweedFS, or MinIO if the variable S3_SERVER is `minio`."""
    is_minio = os.environ.get("S3_SERVER") == "minio"
    program, kind = (minio, minio.Minio) if is_minio else (seaweed, seaweed.Seaweed)
    if not program.is_installed():
        pytest.skip(program.MISSING)
    with kind(tmp_path_factory.mktemp("s3")) as running:
        yield running


def opened(settings: dict[str, str]) -> ObjectStore:
    return open_url(settings["archive.url"], settings)


@pytest.fixture(params=["directory", "directory without links", "s3"])
def store(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> ObjectStore:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    if request.param == "s3":
        return opened(request.getfixturevalue("server").settings(f"tests/{uuid4().hex}"))
    if request.param == "directory without links":
        monkeypatch.setattr(os, "link", refuse)
    return open_url(str(tmp_path))


def on_a_loop(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @functools.wraps(test)
    def run(store: ObjectStore, **arguments: object) -> None:
        async def and_close() -> None:
            try:
                await test(store, **arguments)
            finally:
                await store.close()

        asyncio.run(and_close())

    return run


async def blocks(
    count: int, then: Callable[[], Awaitable[object]] | None = None
) -> AsyncIterator[bytes]:
    for number in range(count):
        yield bytes([number]) + BLOCK
    if then is not None:
        await then()


async def keys(store: ObjectStore, prefix: str = "") -> list[str]:
    return sorted([stored.key async for stored in store.list(prefix)])


async def fail() -> None:
    raise FileNotFoundError("the segment is gone")


@on_a_loop
async def test_objects_are_replaced_and_read_in_ranges(store: ObjectStore) -> None:
    for content in (b"old and longer", bytearray(b"other"), memoryview(b"0123456789")):
        await store.put("a/b", content)
        assert (await store.get("a/b"), await store.size("a/b")) == (content, len(content))
    for start, end in (
        (0, 1),
        (2, 5),
        (7, None),
        (7, 2**40),
        (4, 4),
        (10, 12),
        (10, None),
        (99, 100),
    ):
        assert await store.get("a/b", start=start, end=end) == b"0123456789"[start:end]
    await store.put("empty", b"")
    assert (
        await store.get("empty"),
        await store.get("empty", end=5),
        await store.size("empty"),
    ) == (b"", b"", 0)


@on_a_loop
async def test_a_missing_object_is_named(store: ObjectStore) -> None:
    await store.put("a/b", b"x")
    for key in ("nothing", "a/c", "x/y/z"):
        for read in (store.get, store.size, functools.partial(store.get, start=1, end=1)):
            with pytest.raises(ObjectMissing, match=key):
                await read(key)


@on_a_loop
async def test_listing_and_deleting(store: ObjectStore) -> None:
    names = [".topic-A_b/0/1.log", "a/1", "a/b/2.tmp", "ab/3"]
    assert await keys(store) == []
    for name in names:
        await store.put(name, name.encode())
    assert sorted([stored async for stored in store.list("")]) == [
        StoredObject(name, len(name)) for name in names
    ]
    assert (await keys(store, "a/"), await keys(store, "none/")) == (["a/1", "a/b/2.tmp"], [])
    await store.delete([])
    await store.delete(
        ["a/1", "a/b/2.tmp", "never/there", *(f"a/{number}" for number in range(2, 600)), "ab/3"]
    )
    assert await keys(store) == names[:1]


def test_a_directory_splits_only_names_that_are_too_long(tmp_path: Path) -> None:
    @on_a_loop
    async def use(store: ObjectStore) -> None:
        folders = sorted(
            f"{above}{'t' * length}/"
            for above in ("", "copies/")
            for length in (200, 255, 256, 272)
        )
        names = [f"{folder}0/a" for folder in folders]
        for name in names:
            assert await store.create(name, name.encode())
        assert await keys(store) == names
        assert sorted(os.listdir(tmp_path)) == [
            ".raftlog-drafts",
            "copies",
            "t" * 200,
            "t" * 200 + "+",
            "t" * 255,
        ]
        for folder, name in zip(folders, names, strict=True):
            assert (await keys(store, folder), await store.get(name)) == ([name], name.encode())
            await store.delete([name])
        assert os.listdir(tmp_path) == [".raftlog-drafts"]

    use(open_url(str(tmp_path)))


@on_a_loop
async def test_one_of_several_creators_wins(store: ObjectStore) -> None:
    for key in ("owners/1", "owners/2", "owners/3"):
        won = await asyncio.gather(*(store.create(key, b"%d" % number) for number in range(6)))
        assert won.count(True) == 1
        assert not await store.create(key, b"late")
        assert await store.get(key) == b"%d" % won.index(True)
    await store.delete(["owners/1"])
    assert await store.create("owners/1", b"again")


@pytest.mark.parametrize("count", [0, 2, 11], ids=["no-blocks", "2-blocks", "11-blocks"])
@on_a_loop
async def test_an_object_in_parts(store: ObjectStore, count: int) -> None:
    await store.put_parts("large", lambda: blocks(count))
    assert bytes(await store.get("large")) == b"".join([block async for block in blocks(count)])


@pytest.mark.parametrize("count", [1, 7], ids=["after-1-block", "after-7-blocks"])
@on_a_loop
async def test_a_failed_or_cancelled_write_leaves_the_old_object(
    store: ObjectStore, count: int
) -> None:
    await store.put("large", b"old")
    with pytest.raises(FileNotFoundError, match="the segment is gone"):
        await store.put_parts("large", lambda: blocks(count, fail))
    is_stuck = asyncio.Barrier(2)

    async def hang() -> None:
        await is_stuck.wait()
        await asyncio.Event().wait()

    writing = asyncio.create_task(store.put_parts("large", lambda: blocks(count, hang)))
    await is_stuck.wait()
    assert await keys(store) == ["large"]
    writing.cancel()
    await asyncio.wait([writing])
    assert writing.cancelled()
    assert (await keys(store), await store.get("large")) == (["large"], b"old")


@on_a_loop
async def test_no_key_leads_out_of_the_archive(store: ObjectStore) -> None:
    for key in ("", "../x", "a/../x", "/x", "a//x", "a/", ".", "a\\x", "c:x", "a\0"):
        for request in (
            store.put(key, b""),
            store.create(key, b""),
            store.get(key),
            store.size(key),
            store.delete([key]),
        ):
            with pytest.raises(StoreError, match="not a valid key"):
                await request
    with pytest.raises(StoreError, match="not a valid key"):
        await keys(store, "../")


def errors_of_all_requests(store: ObjectStore) -> list[str]:
    async def ask() -> list[object]:
        writes = (
            store.put("a", b"x"),
            store.create("a", b"x"),
            store.put_parts("a", lambda: blocks(7)),
            store.delete(["a", "b"]),
        )
        results = await asyncio.gather(
            *writes, store.get("a"), store.size("a"), keys(store), return_exceptions=True
        )
        await store.close()
        return results

    errors = asyncio.run(ask())
    assert all(
        isinstance(error, StoreError) and not isinstance(error, ObjectMissing) for error in errors
    ), errors
    return [str(error) for error in errors]


def test_a_missing_directory_is_an_outage_and_is_not_created(tmp_path: Path) -> None:
    root = tmp_path / "drive"
    assert set(errors_of_all_requests(open_url(str(root)))) == {
        f"the directory {root} does not exist; if it is on a drive, mount that"
    }
    assert not root.exists()


def test_the_check_of_a_new_archive_passes_each_time(server: S3Server) -> None:
    """MinIO closes the connection after a 412, which the next request meets only some times."""
    settings = server.settings("checked")
    for _ in range(100 if isinstance(server, minio.Minio) else 1):
        asyncio.run(check_writable(opened(settings)))
    assert asyncio.run(keys(opened(settings))) == []


def test_a_missing_bucket_is_an_outage(server: S3Server) -> None:
    errors = errors_of_all_requests(opened(server.settings("shop", bucket="other")))
    assert set(errors[3:]) == {f"the bucket other does not exist at {server.endpoint}"}
    # SeaweedFS takes a write for an attempt to create the bucket, and denies that.
    assert all("bucket" in error for error in errors[:3])


def test_a_wrong_key_gives_one_short_line(server: S3Server) -> None:
    for error in errors_of_all_requests(opened(server.settings("shop") | {SECRET: "wrong"})):
        assert "answered 403 SignatureDoesNotMatch; check the credentials" in error
        assert "\n" not in error
        assert len(error) < 200


def test_the_server_drops_an_upload_that_is_given_up(server: S3Server) -> None:
    async def give_up() -> None:
        store = opened(server.settings("given-up"))
        before = server.unfinished_uploads()

        async def count_and_fail() -> None:
            assert server.unfinished_uploads() == before + 1
            await fail()

        with pytest.raises(FileNotFoundError):
            await store.put_parts("failed", lambda: blocks(7, count_and_fail))
        await until(lambda: server.unfinished_uploads() == before)
        writing = asyncio.create_task(
            store.put_parts("cancelled", lambda: blocks(7, asyncio.Event().wait))
        )
        await until(lambda: server.unfinished_uploads() > before)
        writing.cancel()
        await until(lambda: server.unfinished_uploads() == before)
        await store.close()

    asyncio.run(give_up())


@pytest.mark.parametrize("fault", ["none", "wrong key", "missing bucket"])
def test_a_tiered_cluster_on_s3(
    server: S3Server, fault: str, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    caplog.set_level(logging.DEBUG, "raftlog")
    settings = server.settings(
        f"shop-{uuid4().hex}", bucket="other" if fault == "missing bucket" else BUCKET
    )
    settings[SECRET] += "0" if fault == "wrong key" else ""
    values = [b"%04d" % number * 250 for number in range(300)]
    with Cluster(
        nodes=1,
        settings=settings | {"archive.interval.ms": 500, "log.retention.check.interval.ms": 100},
        directory=tmp_path,
    ) as cluster:
        cluster.create_topic(
            "orders",
            config={
                "remote.storage.enable": "true",
                "segment.bytes": 100_000,
                "local.retention.bytes": 1,
            },
        )
        address = {"bootstrap.servers": cluster.bootstrap_servers}
        producer = Producer(address)
        # Requests that arrive together may end up in one segment.
        for start in range(0, len(values), 50):
            for value in values[start : start + 50]:
                producer.produce("orders", value)
            assert producer.flush(WAIT_S) == 0
        log = cluster.node(1).logs.get(("orders", 0))
        if fault == "none":
            eventually(lambda: log.local_start_offset > 100)
        else:
            eventually(
                lambda: (
                    (
                        "SignatureDoesNotMatch"
                        if fault == "wrong key"
                        else "the bucket other does not exist"
                    )
                    in caplog.text
                )
            )
            assert log.local_start_offset == 0
        consumer = Consumer(address | {"group.id": "billing"})
        consumer.assign([TopicPartition("orders", 0, 0)])
        assert [message.value() for message in consumer.consume(len(values), WAIT_S)] == values
        consumer.close()
        admin = AdminClient(address)
        (described,) = admin.describe_configs([ConfigResource("broker", "1")]).values()
        entries = described.result(WAIT_S)
        assert entries[SECRET].is_sensitive
        assert entries["archive.url"].value == settings["archive.url"]
        shown = [
            each.value for entry in entries.values() for each in (entry, *entry.synonyms.values())
        ]
        everything = f"{caplog.text} {shown} {cluster.node(1).settings!r}"
    if fault == "none":

        async def contents() -> list[bytes]:
            store = opened(settings)
            found = []
            for key in await keys(store):
                # The server may carry out the cluster's last deletion late.
                with contextlib.suppress(ObjectMissing):
                    found.append(bytes(await store.get(key)))
            assert found
            return found

        everything += str(asyncio.run(contents()))
    assert server.secret not in everything
    assert server.key_id not in everything


@pytest.mark.long
def test_a_cluster_is_restored_from_s3(server: S3Server, tmp_path: Path) -> None:
    settings = server.settings(f"shop-{uuid4().hex}")
    values = [b"%04d" % number for number in range(50)]
    arguments = [
        settings["archive.url"],
        "--dir",
        tmp_path / "new",
        "--nodes",
        1,
        *(f"--set={name}={value}" for name, value in settings.items()),
    ]
    with Cluster(1, settings | QUICK) as cluster:
        for topic, is_tiered in (("orders", "true"), ("prices", "false")):
            cluster.create_topic(topic, config={"remote.storage.enable": is_tiered})
            send(cluster.bootstrap_servers, topic, values)
        wait_for_archive(
            settings["archive.url"], {"orders-0": (0, 50), "prices-0": (0, 50)}, settings=settings
        )
    report = restore(*arguments)
    assert [each["source"] for each in report["partitions"]] == [
        "tiered",
        "copy",
    ]
    assert server.secret not in str(report)
    with in_kit(tmp_path / "new") as cluster:
        for topic in ("orders", "prices"):
            send(cluster.bootstrap_servers, topic, [b"new"])
            assert values_of(cluster.bootstrap_servers, topic, 51) == [*values, b"new"]


@pytest.mark.long
def test_topics_with_the_longest_names_are_restored_from_a_directory(tmp_path: Path) -> None:
    topics = {"c" * 249: "false", "t" * 249: "true"}
    values = [b"a", b"b"]
    (archive := tmp_path / "archive").mkdir()
    arguments = [archive, "--dir", tmp_path / "new", "--nodes", 1]
    with Cluster(1, {"archive.url": str(archive)} | QUICK) as cluster:
        for topic, is_tiered in topics.items():
            cluster.create_topic(topic, config={"remote.storage.enable": is_tiered})
            send(cluster.bootstrap_servers, topic, values)
        wait_for_archive(archive, {f"{topic}-0": (0, 2) for topic in topics})
    assert [each["source"] for each in restore(*arguments)["partitions"]] == ["copy", "tiered"]
    with in_kit(tmp_path / "new") as cluster:
        assert [values_of(cluster.bootstrap_servers, topic, 2) for topic in topics] == [
            values,
            values,
        ]
