"""Dynamic settings: notifications, and the resulting configs of logs and partitions."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import uuid
from pathlib import Path
from typing import Any

import pytest
from replica_harness import one_broker

from raftlog.base.config.node import Settings
from raftlog.base.ids import TopicPartition
from raftlog.node.broker.cluster.dynamic_settings import DynamicSettings
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch

STATIC = Settings(node_id=1, controller_quorum_voters=("1@h:1",))


class Metadata:
    """Commits configs of brokers, one at a time."""

    def __init__(self, dynamic: DynamicSettings) -> None:
        self.image = MetadataImage()
        self._dynamic = dynamic

    def set(
        self, resource: str, name: str, value: str | None, *, kind: int = r.RESOURCE_BROKER
    ) -> None:
        record = r.ConfigRecord(resource_type=kind, resource_name=resource, name=name, value=value)
        self.image, delta = apply_batch(self.image, [record], offset=self.image.offset + 1, epoch=1)
        self._dynamic.apply_metadata(self.image, delta)


def test_subscribers_are_notified_of_changes_for_this_node() -> None:
    dynamic = DynamicSettings(STATIC)
    metadata = Metadata(dynamic)
    heard: list[Settings] = []
    dynamic.subscribe(heard.append)
    metadata.set("", "message.max.bytes", "7")
    metadata.set("1", "message.max.bytes", "8")
    metadata.set("", "message.max.bytes", "9")  # The broker's own config has precedence.
    metadata.set("2", "message.max.bytes", "10")
    metadata.set("t", "max.message.bytes", "11", kind=r.RESOURCE_TOPIC)
    metadata.set("1", "message.max.bytes", None)
    metadata.set("", "message.max.bytes", None)
    assert [settings.message_max_bytes for settings in heard] == [7, 8, 9, STATIC.message_max_bytes]
    assert dynamic.current == dynamic.static == STATIC


def test_a_late_subscriber_is_notified_of_earlier_changes() -> None:
    dynamic = DynamicSettings(STATIC)
    unchanged: list[Settings] = []
    dynamic.subscribe(unchanged.append)
    assert not unchanged
    Metadata(dynamic).set("", "max.connections", "5")
    late: list[Settings] = []
    dynamic.subscribe(late.append)
    assert [settings.max_connections for settings in late] == [5]


@pytest.mark.parametrize(
    ("name", "value"),
    [("node.id", "5"), ("message.max.bytes", "x"), ("no.such", "1"), ("num.partitions", "2")],
)
def test_invalid_configs_in_the_metadata_are_ignored(name: str, value: str) -> None:
    dynamic = DynamicSettings(STATIC)
    Metadata(dynamic).set("1", name, value)
    assert dynamic.current == STATIC


def test_settings_without_an_effect_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    metadata = Metadata(
        DynamicSettings(
            dataclasses.replace(
                STATIC, ignored={"num.io.threads": "8", "host.name": "h", "broker.id": "1"}
            )
        )
    )
    for name in ("num.io.threads", "num.network.threads", "num.network.threads"):
        metadata.set("", name, "5")
    metadata.set("1", "leader.replication.throttled.replicas", "0:5")
    prefix = "ignoring Kafka settings that have no effect in raftlog: "
    assert [record.getMessage() for record in caplog.records] == [
        f"{prefix}broker.id, host.name (now listeners), num.io.threads",
        f"{prefix}num.network.threads",
    ]


def test_a_failing_subscriber_does_not_affect_the_others(caplog: pytest.LogCaptureFixture) -> None:
    dynamic = DynamicSettings(STATIC)
    heard: list[Settings] = []

    def fail(settings: Settings) -> None:
        raise ValueError("no")

    dynamic.subscribe(fail)
    dynamic.subscribe(heard.append)
    with caplog.at_level(logging.INFO):
        Metadata(dynamic).set("", "max.connections", "5")
    assert len(heard) == 1
    assert [record.getMessage() for record in caplog.records] == [
        "max.connections changed from 2147483647 to 5",
        "could not apply the new settings: ValueError: no",
    ]


def test_changed_defaults_apply_to_logs_without_topic_overrides(tmp_path: Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            controller.configure("t", "segment.bytes", "5000")

            def found() -> tuple[Any, ...]:
                log = broker.logs.logs[TopicPartition("t", 0)]
                partition = broker.manager._hosted.by_name[TopicPartition("t", 0)]
                return (
                    log.config.segment_bytes,
                    log.config.max_message_bytes,
                    log.config.retention_ms,
                    partition.min_insync_replicas,
                )

            assert found() == (5000, 1048588, 604_800_000, 1)
            changes = {
                "log_segment_bytes": 9000,
                "message_max_bytes": 7,
                "log_retention_ms": 8,
                "min_insync_replicas": 2,
            }
            broker.manager.reconfigure(dataclasses.replace(broker.settings, **changes))
            assert found() == (5000, 7, 8, 2)
            controller.configure("t", "retention.ms", "6")
            controller.create_topic("later", (1,), topic_id=uuid.UUID(int=77))
            assert found() == (5000, 7, 6, 2)
            assert broker.logs.logs[TopicPartition("later", 0)].config.max_message_bytes == 7

    asyncio.run(main())
