"""The settings whose built-in value differs from that of Apache Kafka 4.4.

The test kit and the conformance runs start their nodes with `KAFKA_BEHAVIOUR`. The page
`compatibility` of the manual shows both tables.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftlog.base.config.flushing import FLUSH, FLUSH_NEVER
from raftlog.base.ids import AUTO_REPLICATION


class KafkaDefault(NamedTuple):
    value: str  # Empty if Kafka has no default.
    reason: str  # Why raftlog has another one.


# With Kafka's values, a cluster can lose records or offsets.
FOR_SAFETY: Final[Mapping[str, KafkaDefault]] = {
    "log.retention.hours": KafkaDefault(
        "168", "Time deletes no record until somebody chooses a retention."
    ),
    FLUSH: KafkaDefault(
        str(FLUSH_NEVER), "No acknowledged record is lost, even if all machines lose power."
    ),
    "early.acks.enable": KafkaDefault(
        "true", "A change of leader loses no record that was acknowledged with `acks=1`."
    ),
    AUTO_REPLICATION: KafkaDefault(
        "0", "New topics get a replica on each machine, up to three. A write then needs two."
    ),
    "offsets.retention.minutes": KafkaDefault(
        "10080", "A group that was stopped for more than a week resumes where it stopped."
    ),
    "group.share.auto.offset.reset": KafkaDefault(
        "latest", "A new share group gets the jobs that were sent before its first member joined."
    ),
    "group.share.isolation.level": KafkaDefault(
        "read_uncommitted", "A share group runs no job of an aborted transaction."
    ),
    "group.share.dead.letters.enable": KafkaDefault(
        "false", "A job that a share group gives up is kept in the topic `dlq.GROUP`."
    ),
}

FOR_SPEED_AND_EASE: Final[Mapping[str, KafkaDefault]] = {
    "group.initial.rebalance.delay.ms": KafkaDefault(
        "3000",
        "The first consumer of a group starts at once, as with the file of Kafka's quickstart.",
    ),
    "group.streams.initial.rebalance.delay.ms": KafkaDefault(
        "3000", "The first instance of a Kafka Streams application starts at once."
    ),
    "group.streams.num.warmup.replicas": KafkaDefault(
        "2", "Kafka 4.4 has the setting, but does not assign warm-up tasks yet."
    ),
    "offsets.topic.segment.bytes": KafkaDefault(
        "104857600",
        "Only full segments are compacted, and each replica reads the whole partition when its "
        "broker starts.",
    ),
    "broker.heartbeat.interval.ms": KafkaDefault(
        "2000", "A broker that vanishes is replaced after 2 s instead of 9 s."
    ),
    "controller.quorum.append.linger.ms": KafkaDefault(
        "25",
        "Creating a topic is answered sooner. Changes that arrive together are still written "
        "together.",
    ),
    "num.recovery.threads.per.data.dir": KafkaDefault(
        "2",
        "These are not threads but logs that are opened at the same time, which mostly wait for "
        "the disk.",
    ),
    "socket.send.buffer.bytes": KafkaDefault(
        "102400", "Consumers that catch up read 1.6 times as fast from one connection."
    ),
    "socket.receive.buffer.bytes": KafkaDefault(
        "102400", "A fixed buffer limits a producer that is 80 ms away to 1.3 MB/s."
    ),
    "process.roles": KafkaDefault("", "A small cluster needs fewer lines."),
    "controller.listener.names": KafkaDefault("", "A small cluster needs fewer lines."),
    "listeners": KafkaDefault(
        "PLAINTEXT://:9092", "A node without a login is not open to the network."
    ),
    "log.dirs": KafkaDefault("/tmp/kafka-logs", "The data is not lost when `/tmp` is emptied."),
}

# A node with these settings keeps, flushes, replicates and acknowledges as Kafka does by default.
KAFKA_BEHAVIOUR: Final[Mapping[str, str]] = {
    name: default.value for name, default in FOR_SAFETY.items()
}
