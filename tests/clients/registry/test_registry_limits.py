"""The work and the memory of the registry grow with its input, and no faster."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.compression import Compression
from raftlog.clients.registry import errors, parsing
from raftlog.clients.registry.candidate import Candidate, NewSchema
from raftlog.clients.registry.errors import RegistryError
from raftlog.clients.registry.formats import parse
from raftlog.clients.registry.log import UNPACKED_BYTES_MAX, SchemaLog
from raftlog.clients.registry.parsing import Cache, Parser, needed_by
from raftlog.clients.registry.records import (
    CONFIG,
    SCHEMA,
    Key,
    Reference,
    StoredSchema,
    encode_key,
    encode_value,
)
from raftlog.clients.registry.registry import SchemaRegistry
from raftlog.clients.registry.state import State
from raftlog.clients.registry.topic import Topic
from raftlog.testing import Cluster


def state_of(*schemas: StoredSchema) -> State:
    state = State()
    for one in schemas:
        state.replay(encode_key(Key(SCHEMA, one.subject, one.version)), encode_value(one))
    return state


def references(*numbers: int) -> tuple[Reference, ...]:
    return tuple(Reference(f"s{number}", f"s{number}", 1) for number in numbers)


def counted(monkeypatch: pytest.MonkeyPatch, name: str) -> list[Any]:
    """Return a list that gets the arguments of each call of a function of `parsing`."""
    calls: list[Any] = []
    function = getattr(parsing, name)

    def counting(*arguments: Any, **options: Any) -> Any:
        calls.append(arguments)
        return function(*arguments, **options)

    monkeypatch.setattr(parsing, name, counting)
    return calls


@pytest.mark.parametrize("count", [9, 90], ids="count={}".format)
def test_each_shared_reference_is_followed_once(
    count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = state_of(
        *(
            StoredSchema(f"s{n}", 1, n + 1, references=references(*range(n)), schema=str(n))
            for n in range(count)
        )
    )
    calls = counted(monkeypatch, "referred_schema")
    assert list(needed_by(state, "a", references(*reversed(range(count))))) == [
        f"s{n}" for n in range(count)
    ]
    assert len(calls) == count


@pytest.mark.parametrize(
    ("needs", "first"),
    [(lambda n: [n - 1] if n else [], range(101)), (lambda n: [n - 1] if n else [], [100])],
    ids=["all-referenced", "last-referenced"],
)
def test_long_chains_of_references_are_refused(
    needs: Callable[[int], list[int]], first: list[int]
) -> None:
    state = state_of(
        *(
            StoredSchema(f"s{n}", 1, n + 1, references=references(*needs(n)), schema=str(n))
            for n in range(101)
        )
    )
    with pytest.raises(RegistryError, match="more than 100 deep"):
        needed_by(state, "a", references(*first))


@pytest.mark.parametrize("count", [20, 200], ids="count={}".format)
def test_each_version_of_a_history_is_parsed_once(
    count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def text(number: int) -> str:
        return f'syntax = "proto3"; message M {{ int32 f{number} = {number}; }}'

    state = state_of(
        *(
            StoredSchema("p", n, n, schema_type="PROTOBUF", schema=text(n))
            for n in range(1, count + 1)
        )
    )
    state.replay(encode_key(Key(CONFIG, "p")), b'{"compatibilityLevel":"BACKWARD_TRANSITIVE"}')
    calls = counted(monkeypatch, "parse")
    parser = Parser()
    for _ in range(2):
        new = Candidate(parser, state, "p", NewSchema(text(count + 1), "PROTOBUF"), normalize=False)
        assert new.registered() is None
        assert new.problems(new.living) == []
    oldest = Candidate(
        parser, state, "p", NewSchema(f" {text(1)}", "PROTOBUF"), normalize=False
    ).registered()
    assert oldest is not None
    assert oldest.version == 1
    assert len(calls) == count + 3


def test_the_cache_is_bounded_by_bytes() -> None:
    cache: Cache[str] = Cache(100)
    for key, size_bytes in ((b"a", 40), (b"b", 40), (b"a", 40), (b"c", 40), (b"huge", 101)):
        cache.get(key, lambda: "kept", lambda _, size_bytes=size_bytes: size_bytes)
    assert cache.size_bytes == 80
    assert [
        cache.get(key, lambda: "new", lambda _: 101) for key in (b"a", b"b", b"c", b"huge")
    ] == ["kept", "new", "kept", "new"]


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as started:
        yield started


@asynccontextmanager
async def instance(cluster: Cluster) -> AsyncIterator[SchemaRegistry]:
    log = SchemaLog(Topic(cluster.bootstrap_servers, "_schemas", None))
    try:
        await log.start()
        yield SchemaRegistry(log)
    finally:
        await log.close()


def test_what_the_topic_would_refuse_is_not_parsed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = counted(monkeypatch, "parse")
    large = NewSchema(json.dumps({"type": "fixed", "name": "F", "size": 1, "doc": "x" * 1_100_000}))

    async def ask() -> None:
        async with instance(cluster) as registry:
            for request in (
                registry.register("a", large, normalize=False),
                registry.check("a", large, None, normalize=False),
            ):
                with pytest.raises(RegistryError, match=r"max\.message\.bytes") as refused:
                    await request
                assert refused.value.code == errors.SCHEMA_TOO_LARGE
                assert not calls
            assert (
                await registry.register("a", NewSchema('"int"' + " " * 2_000_000), normalize=False)
            ).schema == '"int"'

    asyncio.run(ask())


def test_others_write_while_a_schema_is_compared(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The slow schema is then judged again, because its subject has changed."""
    began = threading.Event()
    may_end = threading.Event()

    def slowly(kind: str, text: str, *arguments: Any, **options: Any) -> Any:
        if text == '"string"':
            began.set()
            assert may_end.wait(60)
        return parse(kind, text, *arguments, **options)

    async def ask() -> None:
        async with instance(cluster) as registry:
            slow = asyncio.create_task(
                registry.register("b", NewSchema('"string"'), normalize=False)
            )
            await asyncio.to_thread(began.wait, 60)
            assert (await registry.register("b", NewSchema('"long"'), normalize=False)).version == 1
            may_end.set()
            with pytest.raises(RegistryError, match="incompatible"):
                await slow

    monkeypatch.setattr(parsing, "parse", slowly)
    asyncio.run(ask())


def test_the_first_schema_with_a_name_counts_and_circles_end() -> None:
    money = [StoredSchema("m", version, version, schema=str(version)) for version in (1, 2)]
    state = state_of(
        *money,
        StoredSchema(
            "s0", 1, 3, references=(Reference("Money", "m", 1), *references(0)), schema="0"
        ),
    )
    assert needed_by(state, "a", [Reference("Money", "m", 2), *references(0)])["Money"].version == 2
    assert needed_by(state, "a", [*references(0), Reference("Money", "m", 2)])["Money"].version == 1


def test_the_cache_counts_well_known_imports() -> None:
    parser = Parser()
    text = (
        'syntax = "proto3"; import "confluent/meta.proto"; '
        'message M { string a = 1 [(confluent.field_meta).doc = "a"]; }'
    )
    parser.parse(
        parser.source(State(), StoredSchema("a", 1, 1, schema_type="PROTOBUF", schema=text))
    )
    assert parser._parsed.size_bytes > 300_000


def test_a_batch_that_unpacks_to_too_much_is_left_out(caplog: pytest.LogCaptureFixture) -> None:
    def batch(offset: int, text: str) -> bytes:
        record = Record(
            offset,
            0,
            encode_key(Key(SCHEMA, f"s{offset}", 1)),
            encode_value(StoredSchema(f"s{offset}", 1, offset + 1, schema=text)),
        )
        return encode_batch([record], base_offset=offset, compression=Compression.ZSTD)

    log = SchemaLog(Topic("", "_schemas", None))
    list(log._apply(memoryview(batch(0, " " * UNPACKED_BYTES_MAX) + batch(1, '"int"'))))
    assert list(log.state.subjects()) == ["s1"]
    assert "offset 0 is not a batch of a schema registry" in caplog.text
