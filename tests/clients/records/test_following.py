"""`consume` with `follow`, while topics and clusters come and go, and from threads and tasks."""

from __future__ import annotations

import asyncio
import gc
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, closing
from typing import Any
from unittest import mock

import pytest

from raftlog import Admin, ClientError, InvalidArgument, NotFound, Record
from raftlog.base.codes import ApiKey
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records.consuming import COMMAND, ConsumeOptions, Consumption
from raftlog.clients.records.record_reader import iterator, membership, reader
from raftlog.clients.records.record_reader.reader import records_in
from raftlog.clients.records.schemas.conversion import Decoder
from raftlog.clients.records.text.record_types import Consumed
from raftlog.testing import Cluster
from tests.waiting import WAIT_S, eventually

KINDS = ["alone", "group", "share_group"]


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    for module in (membership, reader):
        monkeypatch.setattr(module, "DISCOVERY_S", 0.3)
    with Cluster(1) as started:
        yield started


@pytest.fixture
def admin(cluster: Cluster) -> Iterator[Admin]:
    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as opened:
        yield opened


def follow(admin: Admin, kind: str, **options: Any) -> iterator.RecordIterator:
    if kind != "alone":
        options[kind] = "g"
        admin.alter_configs("group", "g", configs={"share.auto.offset.reset": "earliest"})
    return admin.consume("t", follow=True, **options)


async def wait_in_vain(records: iterator.RecordIterator) -> None:
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(records), 0.3)


@pytest.mark.filterwarnings("ignore:joining group")
@pytest.mark.parametrize("kind", KINDS)
def test_a_late_topic_and_added_partitions_are_read(admin: Admin, kind: str) -> None:
    with pytest.warns(RuntimeWarning, match="topic t does not exist; waiting"):
        records = follow(admin, kind)
    with closing(records):
        asyncio.run(wait_in_vain(records))
        admin.create_topic("t", partitions=1)
        admin.produce("t", ["first"])
        assert next(records).value == b"first"
        admin.add_partitions("t", total=2)
        admin.produce("t", [Record("added", partition=1)])
        assert next(records).value == b"added"


def test_a_failed_wait_raises_once_as_a_generator_does() -> None:
    async def read() -> None:
        with pytest.raises(ClientError, match="lost"):
            await anext(records)
        assert await anext(records, None) is None

    def fail(_events: reader.Events) -> Any:
        yield from ()
        raise ClientError("lost")

    records = iterator.RecordIterator(fail)
    asyncio.run(read())


def test_cancelled_waits_do_not_pile_up(admin: Admin) -> None:
    async def poll() -> None:
        for _ in range(20):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(records), 0.001)

    admin.create_topic("t", partitions=1)
    with closing(follow(admin, "alone")) as records:
        asyncio.run(poll())
        assert len(vars(records._awaited)["_done_callbacks"]) == 1


def test_only_chosen_partitions_are_followed(admin: Admin) -> None:
    with pytest.warns(RuntimeWarning):
        records = follow(admin, "alone", partitions=iter([1]))
    admin.create_topic("t", partitions=2)
    admin.produce("t", [Record("no", partition=0), Record("yes", partition=1)])
    with closing(records):
        assert next(records).value == b"yes"
        asyncio.run(wait_in_vain(records))
    with pytest.raises(NotFound):
        follow(admin, "alone", partitions=2)
    with pytest.raises(ClientError):
        admin.consume("not a name", follow=True)


@pytest.mark.parametrize("group", [None, "g"])
def test_the_command_skips_only_the_records_from_before_its_start(
    cluster: Cluster, admin: Admin, group: str | None
) -> None:
    class Growing(reader.Events):
        has_grown = False

        def polling(self) -> None:
            if following.is_at_end and not self.has_grown:
                self.has_grown = True
                admin.add_partitions("t", total=2)
                admin.produce("t", [Record("new", partition=number) for number in (0, 1)])

    admin.create_topic("t", partitions=1)
    admin.produce("t", ["old"])
    options = ConsumeOptions(behavior=COMMAND, follow=True, group=group, count=2)
    with Brokers(Session(cluster.bootstrap_servers, timeout_s=WAIT_S)) as brokers:
        consumption = Consumption(brokers, ["t"], options, warn=pytest.fail)
    with closing(consumption.open_reader(Growing(), None)) as following:
        records = records_in(consumption.chunks(following))
        found = {(each.partition, each.value) for each in records}
    assert found == {(0, b"new"), (1, b"new")}


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
@pytest.mark.parametrize("kind", KINDS)
def test_a_cluster_that_is_made_again_is_read_from_its_start(
    cluster: Cluster, admin: Admin, kind: str
) -> None:
    admin.create_topic("t", partitions=1)
    admin.produce("t", ["old"])
    with closing(follow(admin, kind)) as records:
        assert next(records).value == b"old"
        cluster.reset()
        admin.create_topic("t", partitions=2)
        admin.produce("t", [Record("a", partition=0), Record("b", partition=1)])
        seen = set()
        while seen != {b"a", b"b"}:  # A group may repeat records when it joins again.
            seen.add(next(records).value)


@pytest.mark.parametrize("kind", KINDS)
def test_another_thread_closes_a_waiting_iterator(admin: Admin, kind: str) -> None:
    admin.create_topic("t", partitions=1)
    admin.produce("t", ["a"])
    records = follow(admin, kind)
    next(records)
    with ThreadPoolExecutor(1) as thread:
        rest = thread.submit(list, records)
        eventually(lambda: records._reading.chunks.gi_running, "the wait")
        records.close()
        assert rest.result(WAIT_S) == []
    if kind != "alone":
        assert not admin.describe_group("g").members
        eventually(lambda: admin.describe_group("g").lag == 0, "the commit")


def test_a_signal_handler_closes_a_waiting_iterator(admin: Admin) -> None:
    admin.create_topic("t")
    records = follow(admin, "alone")
    before = signal.signal(signal.SIGTERM, lambda *_: records.close())
    try:
        threading.Timer(0.2, signal.raise_signal, [signal.SIGTERM]).start()
        assert list(records) == []
    finally:
        signal.signal(signal.SIGTERM, before)


def test_async_for_neither_loses_a_record_nor_reads_ahead(cluster: Cluster, admin: Admin) -> None:
    async def scenario() -> None:
        async with aclosing(follow(admin, "group")) as records:
            await wait_in_vain(records)
            admin.produce("t", list("abc"))
            assert [(await anext(records)).value for _ in range(2)] == [b"a", b"b"]
        assert cluster.committed("g") == {("t", 0): 1}
        assert [each.value async for each in admin.consume("t", group="g")] == [b"b", b"c"]

    admin.create_topic("t", partitions=1)
    asyncio.run(scenario())


def test_an_abandoned_wait_leaves_its_group(admin: Admin) -> None:
    admin.create_topic("t")
    admin.produce("t", ["a"])
    records = follow(admin, "group")
    next(records)
    asyncio.run(wait_in_vain(records))
    del records
    gc.collect()
    eventually(lambda: not admin.describe_group("g").members, "the member to leave")


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize(
    ("given", "used"), [(None, 1_800_000), (10_000, 10_000), (2**31 - 1, 86_400_000)]
)
def test_the_time_for_one_record(cluster: Cluster, given: int | None, used: int) -> None:
    cluster.create_topic("t")
    config = given and {"max.poll.interval.ms": given}
    with Admin(cluster.bootstrap_servers, client_config=config, timeout_s=WAIT_S) as admin:
        assert not list(admin.consume("t", group="g"))
    joins = [each for each in cluster.transcript().exchanges if each.api_key == ApiKey.JOIN_GROUP]
    assert joins[-1].decoded_request().rebalance_timeout == used


def test_that_time_must_be_a_number(cluster: Cluster) -> None:
    cluster.create_topic("t")
    with (
        Admin(cluster.bootstrap_servers, client_config={"max.poll.interval.ms": "long"}) as admin,
        pytest.raises(InvalidArgument, match="must be a whole number"),
    ):
        next(admin.consume("t", group="g"))


def test_a_share_group_that_exists_keeps_its_settings(
    cluster: Cluster, admin: Admin, recwarn: pytest.WarningsRecorder
) -> None:
    start = "share.auto.offset.reset"
    admin.create_topic("t", partitions=1)
    admin.produce("t", ["old"])
    with closing(follow(admin, "share_group")) as records:
        next(records)
        admin.alter_configs("group", "g", unset=start)
        with cluster.fail("ShareGroupHeartbeat", error="GROUP_ID_NOT_FOUND", times=1):
            asyncio.run(wait_in_vain(records))
            eventually(lambda: any("no longer exists" in str(each.message) for each in recwarn))
    assert admin.describe_configs("group", "g")[start].value == "latest"


@pytest.mark.filterwarnings("ignore:topic .* does not exist")
def test_a_new_share_group_is_made_safe_on_a_cluster_with_kafkas_defaults(admin: Admin) -> None:
    admin.create_topic("t")
    admin.produce("t", ["waiting"])
    with closing(admin.consume(["t", "late"], share_group="g", follow=True)) as records:
        assert next(records).value == b"waiting"
        admin.create_topic("late")
        admin.produce("late", ["first"])
        assert next(records).value == b"first"
    configs = admin.describe_configs("group", "g")
    assert {each.value for each in configs.values() if each.source == "group"} == {
        "earliest",
        "read_committed",
        "dlq.g",
        "true",
    }


def test_a_new_share_group_gets_no_topic_that_would_refuse_its_letters(admin: Admin) -> None:
    admin.create_topics(["t", "dlq.g"])
    with pytest.warns(RuntimeWarning, match="dlq.g can't take dead letters"):
        list(admin.consume("t", share_group="g", count=0))


def test_a_redelivery_keeps_the_schemas_but_another_record_at_its_offset_does_not() -> None:
    forget = mock.Mock()
    decode = Decoder(mock.Mock(), ["t"], lambda _: set(), warn=None, forget=forget)
    for offset in (1, 2, 1, 2, 2):
        decode(Consumed("t", 0, offset, 1000, b"key", None, []))
    forget.assert_not_called()
    decode(Consumed("t", 0, 1, 2000, b"key", None, []))
    forget.assert_called_once()
