"""Settings that contradict each other, or differ between brokers."""

from __future__ import annotations

import pytest

from raftlog import Record
from raftlog.base import state_topics
from raftlog.base.system.clocks import wall_ms
from tests.waiting import eventually

from .stage import MIB, Stage
from .table import row

pytestmark = pytest.mark.long

AUTHORIZER = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",
}


@row("durability")
@pytest.mark.parametrize("without", ["reassign", "alter"])
def test_all_replicas_must_be_in_sync(stage: Stage, without: str) -> None:
    stage.start(3)
    stage.topic("orders", 3, "-r", "2", "--config", "min.insync.replicas=2")
    stage.follow(without=[without])


@row("unclean-elections")
def test_topics_allow_unclean_elections(stage: Stage) -> None:
    stage.start(3)
    for topic in "abcde":
        stage.topic(topic, 1, "-p", "1", "--config", "unclean.leader.election.enable=true")
    stage.follow()


@row("unclean-elections")
def test_the_cluster_allows_unclean_elections(stage: Stage) -> None:
    stage.start(3, {"unclean.leader.election.enable": True})
    stage.topic("orders")
    stage.follow()
    stage.topic("later")
    assert stage.findings() == []


@row("retention")
@pytest.mark.parametrize(
    "configs",
    [
        {"retention.bytes": 8 * MIB},
        {"retention.ms": 3_600_000, "segment.ms": 86_400_000},
        {"retention.ms": 2, "segment.ms": 86_400_000},
    ],
    ids=["bytes", "time", "tiny time"],
)
@pytest.mark.soak_except("bytes", "time")
def test_segments_are_larger_than_the_retention(stage: Stage, configs: dict[str, int]) -> None:
    stage.start()
    stage.admin.create_topic("orders", configs=configs)
    stage.follow()


@row("retention")
def test_timestamps_in_the_future_block_retention(stage: Stage) -> None:
    stage.start(1, {"log.retention.check.interval.ms": 100})
    configs = {"retention.ms": 3_600_000, "message.timestamp.after.max.ms": 2**62}
    stage.admin.create_topic("orders", partitions=1, configs=configs | {"segment.bytes": MIB})
    stage.admin.create_topic("kept", partitions=1, configs=configs | {"retention.ms": -1})
    ahead_ms = 2 * wall_ms()
    stage.admin.produce("kept", [Record("ahead", timestamp_ms=ahead_ms)])
    for time_ms in [ahead_ms] * 7 + [None] * 5:  # Each segment takes three.
        stage.admin.produce("orders", [Record(b"x" * 300_000, timestamp_ms=time_ms)])
    stage.commit("billing", "orders", 0)
    (advice,) = stage.follow(loses=["records orders"], leaves=["lost-records"])
    assert "oldest 9 records for good; group billing has not read" in advice.fixes[1][1]
    assert stage.offsets("orders") == [9, 10, 11]
    stage.cluster.clock.advance(hours=2).close()
    eventually(lambda: not stage.offsets("orders"))


@row("broker-settings")
def test_one_broker_has_a_setting_of_its_own(stage: Stage) -> None:
    stage.start(3)
    stage.run("configs", "set", "broker", "2", "message.max.bytes=5000")
    stage.follow()


@row("broker-settings")
@pytest.mark.parametrize(
    "setting",
    [
        "message.max.bytes=5000",
        "offsets.retention.minutes=5000",
        "log.retention.hours=1",
        "log.flush.interval.messages=1000",
        "super.users=User:admin",
    ],
)
@pytest.mark.soak_except("offsets.retention.minutes=5000", "super.users=User:admin")
def test_one_file_has_another_setting(stage: Stage, setting: str) -> None:
    name, value = setting.split("=")
    stage.start(3, voters=1, of_nodes={3: {name: value}})
    advice = stage.advice()
    if "remove" in advice.fixes[0][1]:
        lines = stage.file(3).read_text().splitlines()
        stage.file(3).write_text("\n".join(each for each in lines if not each.startswith(name)))
    stage.follow(fill={"FILE": stage.file(3)}, leaves=["voter-count"])


@row("broker-settings")
def test_one_of_two_brokers_would_delete_records(stage: Stage) -> None:
    stage.start(2, voters=1, of_nodes={1: {"log.retention.bytes": 1000}})
    stage.follow(fill={"FILE": stage.file(1)})
    assert stage.admin.describe_configs("broker", "1")["log.retention.bytes"].value == "-1"


@row("defaults")
def test_new_topics_need_more_brokers_than_there_are(stage: Stage) -> None:
    stage.start(1, {"default.replication.factor": 3})
    stage.follow(fill={"FILE": stage.file(1)})
    stage.topic("orders")


@row("defaults")
def test_new_topics_get_fewer_replicas_than_must_be_in_sync(stage: Stage) -> None:
    settings = {"default.replication.factor": 1, "min.insync.replicas": 2}
    stage.start(3, settings | {"auto.replication.factor": 0}, voters=1)

    def restart_the_others() -> None:
        for node in (2, 3):
            stage.paste(command, {"FILE": stage.file(node)})

    (command,) = stage.advice().commands
    stage.follow(fill={"FILE": stage.file(1)}, then=restart_the_others)
    stage.topic("orders")
    eventually(lambda: [each.code for each in stage.findings()] == ["voter-count"])


@row("state-topics")
def test_the_schemas_have_a_policy_that_deletes_them(stage: Stage) -> None:
    stage.start()
    with stage.patch.context() as patch:  # An earlier release has allowed that.
        patch.delitem(state_topics.BY_NAME, "_schemas")
        stage.admin.create_topic("_schemas", partitions=1, configs={"cleanup.policy": "delete"})
    stage.admin.produce("_schemas", [Record("schema", key="a")])
    stage.follow()


@row("schema-access")
def test_the_registry_ignores_the_acls(stage: Stage) -> None:
    stage.start(1, AUTHORIZER | {"schema.registry.acls.enable": False})
    stage.admin.create_topic("_schemas", partitions=1, configs={"cleanup.policy": "compact"})
    stage.follow()


@row("schema-topic")
@pytest.mark.parametrize("user", ["anna", "*"])
@pytest.mark.parametrize("without", ["acls deny", "acls allow"])
@pytest.mark.soak_except(user="anna")
def test_a_pattern_includes_the_schemas(stage: Stage, user: str, without: str) -> None:
    stage.start(1, AUTHORIZER | {"schema.registry.acls.enable": True})
    stage.admin.create_topic("_schemas", partitions=1, configs={"cleanup.policy": "compact"})
    stage.admin.create_acls(user, operations="all", topics="*")
    stage.follow(without=[without])
