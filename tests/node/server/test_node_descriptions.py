"""How a whole node describes its cluster, topics and configs, and authorizes each request."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from whole_node import CLUSTER_ID, TIMEOUT_MS, ask, connect, create, running, settings

from raftlog.base.errors import ErrorCode, PolicyViolation
from raftlog.base.ids import METADATA_TOPIC
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.broker.cluster import auto_topics
from raftlog.node.network.connection import RequestContext
from raftlog.node.network.peers import PeerUnreachable

# The order that Kafka 4.4.0 returns.
ORDER_IN_KAFKA = """
compression.type errors.deadletterqueue.group.enable remote.copy.lag.bytes remote.log.delete.on.disable leader.replication.throttled.replicas
remote.storage.enable min.insync.replicas segment.jitter.ms remote.log.copy.disable local.retention.ms cleanup.policy flush.ms
follower.replication.throttled.replicas compression.lz4.level segment.bytes retention.ms compression.gzip.level remote.copy.lag.ms flush.messages
compression.zstd.level max.compaction.lag.ms file.delete.delay.ms max.message.bytes min.compaction.lag.ms message.timestamp.type
local.retention.bytes preallocate index.interval.bytes min.cleanable.dirty.ratio unclean.leader.election.enable retention.bytes
delete.retention.ms message.timestamp.after.max.ms max.decompressed.message.bytes message.timestamp.before.max.ms segment.ms segment.index.bytes
"""  # noqa: E501
OWN_CONFIGS = (
    "mirror.source",
    "mirror.caught.up.ms",
    "mirror.stop",
    "mirror.origin",
    "mirror.retention",
)


def test_metadata_of_brokers_topics_and_unknown_topics(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(settings(tmp_path, auto_create_topics_enable="false")) as node:
            await create(node, "events", 3)
            topics = [{"name": "events"}, {"name": "absent"}, {"name": "not/legal"}]
            answer = await ask(
                node, ApiKey.METADATA, {"topics": topics, "allow_auto_topic_creation": True}
            )
            assert [(broker.node_id, broker.port) for broker in answer.brokers] == [
                (1, node.ports["PLAINTEXT"])
            ]
            assert (answer.cluster_id, answer.controller_id) == (CLUSTER_ID, 1)
            codes = [topic.error_code for topic in answer.topics]
            assert codes == [
                ErrorCode.none,
                ErrorCode.unknown_topic_or_partition,
                ErrorCode.invalid_topic_exception,
            ]
            found = answer.topics[0]
            assert [
                (partition.partition_index, partition.leader_id) for partition in found.partitions
            ] == [(0, 1), (1, 1), (2, 1)]
            by_id = await ask(
                node, ApiKey.METADATA, {"topics": [{"topic_id": found.topic_id, "name": None}]}
            )
            assert by_id.topics[0].name == "events"
            every = await ask(node, ApiKey.METADATA, {"topics": None})
            assert [topic.name for topic in every.topics] == ["events"]
            assert "absent" not in node.image.topics

    asyncio.run(main())


def test_describe_apis(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(settings(tmp_path, max_request_partition_size_limit="2")) as node:
            await create(node, "events", 3)
            cluster = await ask(node, ApiKey.DESCRIBE_CLUSTER, {"endpoint_type": 1})
            assert [(broker.broker_id, broker.is_fenced) for broker in cluster.brokers] == [
                (1, False)
            ]
            controllers = await ask(
                node, ApiKey.DESCRIBE_CLUSTER, {"endpoint_type": 2}, listener="CONTROLLER"
            )
            assert [broker.port for broker in controllers.brokers] == [node.ports["CONTROLLER"]]

            pages = []
            cursor = None
            while True:
                fields = {"topics": [], "response_partition_limit": 1000, "cursor": cursor}
                page = await ask(node, ApiKey.DESCRIBE_TOPIC_PARTITIONS, fields)
                pages.append(
                    [
                        partition.partition_index
                        for topic in page.topics
                        for partition in topic.partitions
                    ]
                )
                if page.next_cursor is None:
                    break
                cursor = page.next_cursor
            assert pages == [[0, 1], [2]]

            missing, found = (
                await ask(
                    node,
                    ApiKey.DESCRIBE_TOPIC_PARTITIONS,
                    {"topics": [{"name": "events"}, {"name": "absent"}]},
                )
            ).topics
            assert missing.error_code == ErrorCode.unknown_topic_or_partition
            assert found.topic_authorized_operations == missing.topic_authorized_operations > 0

            resources = [
                {
                    "resource_type": 2,
                    "resource_name": "events",
                    "configuration_keys": ["retention.ms"],
                },
                {"resource_type": 4, "resource_name": "1", "configuration_keys": None},
                {"resource_type": 4, "resource_name": "2", "configuration_keys": None},
                {"resource_type": 2, "resource_name": "absent", "configuration_keys": None},
            ]
            described = await ask(
                node,
                ApiKey.DESCRIBE_CONFIGS,
                {"resources": resources, "include_synonyms": True, "include_documentation": True},
            )
            topic, broker, other, absent = described.results
            assert [
                (config.name, config.value, config.config_source, config.config_type)
                for config in topic.configs
            ] == [("retention.ms", "604800000", 4, 5)]
            assert {each.name for each in topic.configs[0].synonyms} == {"log.retention.hours"}
            of_broker = {
                config.name: (config.value, config.config_source) for config in broker.configs
            }
            assert of_broker["offsets.topic.replication.factor"] == ("1", 4)
            assert of_broker["num.partitions"] == ("1", 5)
            assert other.error_code == ErrorCode.invalid_request
            assert absent.error_code == ErrorCode.unknown_topic_or_partition

            listed = await ask(node, ApiKey.LIST_CONFIG_RESOURCES, {"resource_types": []})
            assert [
                (each.resource_type, each.resource_name) for each in listed.config_resources
            ] == [(2, "events"), (4, "1")]
            assert (
                await ask(node, ApiKey.LIST_CONFIG_RESOURCES, {}, version=0)
            ).config_resources == ()

            wanted = {
                "topics": [{"topic_name": METADATA_TOPIC, "partitions": [{"partition_index": 0}]}]
            }
            quorum = (await ask(node, ApiKey.DESCRIBE_QUORUM, wanted)).topics[0].partitions[0]
            assert (quorum.leader_id, [voter.replica_id for voter in quorum.current_voters]) == (
                1,
                [1],
            )
            assert quorum.high_watermark == node.image.offset

    asyncio.run(main())


def test_every_request_passes_the_authorization_check(tmp_path: Path) -> None:
    """If the check refuses everything, each API of each listener must fail, including the private
    one of the controllers.
    """

    async def main() -> None:
        async with running(settings(tmp_path)) as node:
            assert node.broker is not None
            assert node.controller is not None
            routers = {"PLAINTEXT": node.broker.router, "CONTROLLER": node.controller.router}
            peers = {listener: await connect(node, listener) for listener in routers}
            checked: list[tuple[str, int]] = []

            def refuse(context: RequestContext) -> None:
                checked.append((context.listener, context.api_key))
                raise PolicyViolation("nobody may do anything")

            for listener, router in routers.items():
                router.check = refuse
                for api_key, (_, version) in router.advertised.items():
                    fields = {"acks": 1} if api_key == ApiKey.PRODUCE else {}
                    answer = await peers[listener].request(
                        api_key, fields, version=version, timeout_ms=TIMEOUT_MS
                    )
                    assert (
                        vars(answer).get("error_code", ErrorCode.policy_violation)
                        == ErrorCode.policy_violation
                    ), (api_key, answer)
            with pytest.raises(PeerUnreachable):
                await peers["CONTROLLER"].request_raw(
                    ApiKey.RAFTLOG_RAFT, 0, [b""], timeout_ms=TIMEOUT_MS
                )
            reachable = {
                (listener, api_key)
                for listener, router in routers.items()
                for api_key in router.advertised
            }
            peers["PLAINTEXT"].close()
            assert set(checked) == {*reachable, ("CONTROLLER", ApiKey.RAFTLOG_RAFT)}

    asyncio.run(main())


def test_configs_are_described_as_kafka_does(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(
            settings(tmp_path, num_io_threads="5", sasl_jaas_config="Module required;")
        ) as node:
            await create(node, "events")
            alter = {
                "resource_type": 4,
                "resource_name": "1",
                "configs": [{"name": "num.io.threads", "config_operation": 0, "value": "6"}],
            }
            assert (
                await ask(node, ApiKey.INCREMENTAL_ALTER_CONFIGS, {"resources": [alter]})
            ).responses[0].error_code == ErrorCode.none
            resources = [
                {"resource_type": 2, "resource_name": "events"},
                {"resource_type": 4, "resource_name": "1"},
            ]
            topic, broker = (
                await ask(
                    node,
                    ApiKey.DESCRIBE_CONFIGS,
                    {"resources": resources, "include_synonyms": True},
                )
            ).results
            assert (topic.error_message, broker.error_message) == ("", "")
            names = [config.name for config in topic.configs]
            assert [name for name in names if name not in OWN_CONFIGS] == ORDER_IN_KAFKA.split()
            synonyms = {
                config.name: [each.name for each in config.synonyms] for config in topic.configs
            }
            assert (synonyms["segment.ms"], synonyms["segment.bytes"]) == (
                [],
                ["log.segment.bytes"],
            )
            of_broker = {config.name: config for config in broker.configs}
            assert of_broker["sasl.jaas.config"].value is None
            assert of_broker["sasl.jaas.config"].is_sensitive
            threads = of_broker["num.io.threads"]
            assert (threads.value, [each.value for each in threads.synonyms]) == ("6", ["6", "5"])
            assert "num.network.threads" not in of_broker  # Nobody has set it.

    asyncio.run(main())


def test_a_cursor_in_a_deleted_topic_skips_nothing_of_the_next(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(settings(tmp_path)) as node:
            await create(node, "events", 3)
            fields = {
                "topics": [{"name": "deleted"}, {"name": "events"}],
                "response_partition_limit": 1000,
                "cursor": {"topic_name": "deleted", "partition_index": 2},
            }
            _, events = (await ask(node, ApiKey.DESCRIBE_TOPIC_PARTITIONS, fields)).topics
            assert [partition.partition_index for partition in events.partitions] == [0, 1, 2]

    asyncio.run(main())


def test_a_topic_is_unknown_only_if_its_creation_was_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async def code_of(name: str) -> ErrorCode:
            answer = await ask(node, ApiKey.METADATA, {"topics": [{"name": name}]})
            return answer.topics[0].error_code

        async def final_code_of(name: str) -> ErrorCode:
            """Retry as kafkajs does."""
            while (code := await code_of(name)) is ErrorCode.leader_not_available:
                pass
            return code

        async with running(settings(tmp_path)) as node, asyncio.timeout(60):
            assert await final_code_of("new.orders") is ErrorCode.none
            # This name collides with the first.
            assert await final_code_of("new_orders") is ErrorCode.unknown_topic_or_partition
            monkeypatch.setattr(auto_topics, "REFUSED_MS", 0)
            assert await code_of("new_orders") is ErrorCode.leader_not_available

    asyncio.run(main())


def test_a_described_url_has_no_password(tmp_path: Path) -> None:
    async def main() -> None:
        url = "https://me:Plum7@127.0.0.1:1/keys"
        async with running(settings(tmp_path, sasl_oauthbearer_jwks_endpoint_url=url)) as node:
            names = ["sasl.oauthbearer.jwks.endpoint.url"]
            broker = {"resource_type": 4, "resource_name": "1", "configuration_keys": names}
            request = {"resources": [broker], "include_synonyms": True}
            (found,) = (await ask(node, ApiKey.DESCRIBE_CONFIGS, request)).results[0].configs
            assert found.value == found.synonyms[0].value == url.replace("Plum7", "***")

    asyncio.run(main())
