"""What real clients get from a cluster in which nothing is set."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest
from aiokafka import AIOKafkaConsumer
from confluent_kafka import AcknowledgeType, Producer, ShareConsumer

from raftlog import Admin, NotFound, Refused
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.waiting import eventually

pytestmark = pytest.mark.usefixtures("built_in_defaults")


@pytest.fixture
def admin() -> Iterator[Admin]:
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=60) as admin:
        admin.servers = cluster.bootstrap_servers
        yield admin


def abort(servers: str, topic: str) -> None:
    producer = Producer({"bootstrap.servers": servers, "transactional.id": "aborting"})
    producer.init_transactions()
    producer.begin_transaction()
    producer.produce(topic, b"aborted")
    producer.flush()
    producer.abort_transaction()


def test_a_share_group_of_any_client_skips_and_loses_no_job(admin):
    admin.create_topic("jobs", partitions=1)
    abort(admin.servers, "jobs")
    admin.produce("jobs", ["waiting"])
    options = {"group.id": "billing", "share.acknowledgement.mode": "explicit"}
    with closing(ShareConsumer({"bootstrap.servers": admin.servers, **options})) as member:
        member.subscribe(["jobs"])
        [job] = eventually(lambda: list(member.poll(1)))
        assert job.value() == b"waiting"
        member.acknowledge(job, AcknowledgeType.REJECT)
        member.commit_sync()
    letters = eventually(lambda: list(admin.consume("dlq.billing")), ignoring=NotFound)
    assert [letter.value for letter in letters] == [b"waiting"]
    assert all(
        each.source != "group" for each in admin.describe_configs("group", "billing").values()
    )
    assert admin.retry_dead_letters("billing").count == 1
    with pytest.raises(NotFound, match="no dead-letter topic"):
        admin.retry_dead_letters("biling")


def test_letters_wait_while_a_topic_of_the_default_name_refuses_them(admin):
    admin.create_topic("dlq.billing")
    admin.create_topic("jobs")
    admin.produce("jobs", ["precious"])
    run_here(
        "consume", "jobs", "--share-group", "billing", "--reject", "-n", "1", "-b", admin.servers
    )

    def findings():
        return {each.code: each for each in admin.diagnose()}

    eventually(lambda: "dead-letters-wait" in findings())
    run_here(
        *findings()["dead-letter-topic-unusable"].fixes[0].command.split()[1:], "-b", admin.servers
    )
    letters = eventually(lambda: list(admin.consume("dlq.billing")))
    assert [letter.value for letter in letters] == [b"precious"]


@pytest.mark.parametrize("reset", ["earliest", "latest"])
def test_aiokafka_without_a_group_reads_all_of_a_topic_that_is_created_again(admin, reset):
    async def values(consumer, count):
        return [int((await asyncio.wait_for(consumer.getone(), 60)).value) for _ in range(count)]

    async def main():
        admin.create_topic("events", partitions=1)
        options = {"bootstrap_servers": admin.servers, "auto_offset_reset": reset}
        async with AIOKafkaConsumer("events", **options) as consumer:
            await consumer.position(*consumer.assignment())
            admin.produce("events", map(str, range(5)))
            assert await values(consumer, 5) == list(range(5))
            # These calls block the consumer's event loop, as a slow handler does.
            admin.delete_topic("events")
            admin.create_topic("events", partitions=1)
            admin.produce("events", map(str, range(100, 120)))
            assert await values(consumer, 20) == list(range(100, 120))
            assert list((await consumer.end_offsets(consumer.assignment())).values()) == [20]

    asyncio.run(main())


def test_commands_say_what_a_topic_with_state_holds(admin):
    admin.create_topic("_schemas")
    with pytest.raises(Refused, match=r"needs cleanup\.policy=compact"):
        admin.alter_configs("topic", "_schemas", unset="cleanup.policy")
    with pytest.raises(Refused, match="holds all schemas of the registry, so its records"):
        admin.delete_records("_schemas", before_offset=0)
    _, errors = run_here("topics", "delete", "_schemas", "-b", admin.servers, status=2)
    assert "could never be decoded again" in errors
