"""The defaults and ranges of all settings, compared with Kafka 4.4's own definitions.

`kafka_settings.tsv` was printed from the ConfigDefs of `AbstractKafkaConfig` and `LogConfig`.
Intended differences are listed here.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

import pytest

from raftlog.base.config.kafka_defaults import FOR_SAFETY, FOR_SPEED_AND_EASE
from raftlog.base.config.loading import load
from raftlog.base.config.node import KEYS
from raftlog.base.config.topic import KEYS as TOPIC_KEYS
from raftlog.base.config.types import BITS, REQUIRED, ConfigType, text_of
from raftlog.base.errors import ConfigError, InvalidConfig

OWN = {
    "node.id": "1",
    "controller.quorum.voters": "1@h:1",
    "listeners": "PLAINTEXT://h:2,CONTROLLER://h:1",
}
# These are written differently, but have the same effect.
SPELLED_DIFFERENTLY = {
    "inter.broker.listener.name",
    "listener.security.protocol.map",
    "log.dir",
    "security.inter.broker.protocol",
}
WIDER = {"log.segment.bytes", "segment.bytes"}  # Kafka begins at 1 MiB.
NARROWER = {
    "controller.quorum.election.timeout.ms",
    "log.index.size.max.bytes",
    "offsets.topic.segment.bytes",
    "segment.index.bytes",
}


class Row(NamedTuple):
    scope: str
    name: str
    type: str
    default: str = ""
    lowest: str = ""
    highest: str = ""


def rows() -> list[Row]:
    lines = (Path(__file__).parent / "kafka_settings.tsv").read_text().splitlines()
    return [Row(*line.split("\t")) for line in lines if not line.startswith("#")]


def test_the_defaults_are_kafkas() -> None:
    other = {}
    for row in rows():
        key = KEYS.get(row.name)
        if row.scope == "broker" and key is not None:
            default = "" if key.default is REQUIRED else text_of(key.default) or ""
            same = (
                float(default) == float(row.default)
                if key.type is ConfigType.DOUBLE
                else default == row.default
            )
            if not same and row.name not in SPELLED_DIFFERENTLY:
                other[row.name] = row.default
    other["log.dirs"] = "/tmp/kafka-logs"  # Kafka takes it from log.dir.
    printed = {row.name for row in rows()}
    listed = {**FOR_SAFETY, **FOR_SPEED_AND_EASE}
    assert other == {name: each.value for name, each in listed.items() if name in printed}


def accepts(row: Row, value: int) -> bool:
    try:
        (KEYS if row.scope == "broker" else TOPIC_KEYS)[row.name].parse(str(value))
    except InvalidConfig:
        return False
    return True


@pytest.mark.parametrize(
    "row",
    [row for row in rows() if row.lowest and row.name not in WIDER | NARROWER],
    ids=lambda row: f"{row.scope} {row.name}",
)
def test_the_ranges_are_kafkas(row: Row) -> None:
    lowest = int(row.lowest)
    assert accepts(row, lowest)
    assert not accepts(row, lowest - 1)
    if row.highest:
        assert accepts(row, int(row.highest))
        assert not accepts(row, int(row.highest) + 1)
    elif ConfigType[row.type] in BITS:
        assert (
            accepts(row, 2 ** (BITS[ConfigType[row.type]] - 1) - 1)
            or row.name == "default.replication.factor"
        )


@pytest.mark.parametrize(
    ("name", "right", "wrong"),
    [
        ("log.retention.ms", ("-1", "1"), ("0", "-2")),
        ("log.retention.minutes", ("-1", "1"), ("0", "-2")),
        ("log.retention.hours", ("-1", "1"), ("0", "-2")),
        ("log.retention.bytes", ("-1", "0"), ()),
        ("connections.max.idle.ms", ("-1", "1"), ("0",)),
        ("group.consumer.migration.policy", ("UPGRADE", "Disabled"), ("up",)),
        (
            "max.connections.per.ip.overrides",
            ("", "127.0.0.1:5", "a.example:1, [::1]:2"),
            ("a", "a:x", ":1", "a:-1"),
        ),
        ("max.connections.per.ip", ("1",), ("0",)),  # Without overrides, nobody could connect.
    ],
)
def test_values_at_the_edges(name: str, right: tuple[str, ...], wrong: tuple[str, ...]) -> None:
    for text in right:
        load(overrides={**OWN, name: text})
    for text in wrong:
        with pytest.raises(ConfigError, match=name):
            load(overrides={**OWN, name: text})
    assert TOPIC_KEYS["retention.ms"].parse("0") == 0
    load(
        overrides={
            **OWN,
            "max.connections.per.ip": "0",
            "max.connections.per.ip.overrides": "127.0.0.1:5",
        }
    )
