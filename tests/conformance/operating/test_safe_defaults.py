"""What real clients get from a cluster in which nothing is set."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest
from aiokafka import AIOKafkaConsumer, TopicPartition
from confluent_kafka import AcknowledgeType, Producer, ShareConsumer

from raftlog import Admin, NotFound, Refused
from raftlog.base.config.kafka_defaults import KAFKA_BEHAVIOUR
from raftlog.base.dead_letters import LETTER_COPIES, TOPIC_NAME
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.mirror.mirror_helpers import Pair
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


def test_only_a_group_that_names_no_topic_gets_copies_by_default(admin):
    admin.alter_configs("group", "chosen", configs={TOPIC_NAME: "dlq.chosen"})
    for group, copies in ("chosen", "false"), ("other", "true"):
        assert admin.describe_configs("group", group)[LETTER_COPIES].value == copies


def test_a_mirror_gives_a_queue_the_safe_defaults_that_its_target_lacks(admin):
    admin.create_topic("jobs")
    admin.produce("jobs", ["done"])
    run_here("consume", "jobs", "--share-group", "billing", "-n", "1", "-b", admin.servers)
    with Cluster(1, KAFKA_BEHAVIOUR) as cluster, Admin(cluster.bootstrap_servers) as target:
        pair = Pair(admin.servers, cluster.bootstrap_servers)
        pair.copy("*", "--groups")
        pair.command("promote")
        configs = target.describe_configs("group", "billing").values()
    own = {each.value for each in configs if each.source == "group"}
    assert own == {"earliest", "read_committed", "dlq.billing", "true"}


async def values(consumer, count):
    return [int((await asyncio.wait_for(consumer.getone(), 60)).value) for _ in range(count)]


def create_again(admin, numbers, *, size_bytes=0):
    """These calls block a consumer's event loop, as a slow handler does."""
    admin.delete_topic("events")
    admin.create_topic("events", partitions=1)
    for number in numbers:
        admin.produce("events", [str(number).ljust(size_bytes)])


def test_aiokafka_with_a_backlog_reads_all_of_a_topic_that_is_created_again(admin):
    async def main():
        admin.create_topic("events")
        create_again(admin, range(30), size_bytes=300_000)
        options = {"bootstrap_servers": admin.servers, "auto_offset_reset": "earliest"}
        async with AIOKafkaConsumer("events", **options) as consumer:
            await values(consumer, 10)
            create_again(admin, range(100, 130), size_bytes=300_000)
            while (first := (await values(consumer, 1))[0]) < 100:
                pass
            assert [first, *await values(consumer, 29)] == list(range(100, 130))

    asyncio.run(main())


def test_aiokafka_may_seek_to_the_end_of_a_topic_that_is_created_again(admin):
    async def main():
        admin.create_topic("events")
        create_again(admin, range(5))
        partition = TopicPartition("events", 0)
        async with AIOKafkaConsumer(bootstrap_servers=admin.servers) as consumer:
            consumer.assign([partition])
            consumer.seek(partition, 0)
            await values(consumer, 5)
            consumer.pause(partition)
            create_again(admin, range(100, 105))
            await consumer.seek_to_end(partition)
            consumer.resume(partition)
            admin.produce("events", ["200"])
            assert await values(consumer, 1) == [200]

    asyncio.run(main())


@pytest.mark.parametrize("reset", ["earliest", "latest"])
def test_aiokafka_without_a_group_reads_all_of_a_topic_that_is_created_again(admin, reset):
    async def main():
        admin.create_topic("events", partitions=1)
        options = {"bootstrap_servers": admin.servers, "auto_offset_reset": reset}
        async with AIOKafkaConsumer("events", **options) as consumer:
            await consumer.position(*consumer.assignment())
            admin.produce("events", map(str, range(5)))
            assert await values(consumer, 5) == list(range(5))
            create_again(admin, range(100, 120))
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
