"""`raftlog groups`."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import time
from collections.abc import Iterator
from typing import Any

import pytest
from command_line import CommandLine, command_for, produce, unique
from share_member import ShareMember

FIRST_MS = 1_700_000_000_000
WAIT_S = 120.0


@pytest.fixture
def topic(cli: CommandLine) -> str:
    """A topic with two partitions of 20 records, one ms apart."""
    name = unique("read")
    cli("topics", "create", "--if-not-exists", name, "-p", "2", "-c", "retention.ms=-1")
    produce(cli.cluster, name, {0: 20, 1: 20}, first_ms=FIRST_MS)
    return name


@contextlib.contextmanager
def member(cli: CommandLine, topic: str, group: str, **settings: Any) -> Iterator[Any]:
    """A consumer that has joined the group and has its partitions."""
    from confluent_kafka import Consumer

    base = {
        "bootstrap.servers": cli.cluster.bootstrap_servers,
        "group.id": group,
        "auto.offset.reset": "earliest",
        "log_level": 0,
    }
    consumer = Consumer(base | settings)
    consumer.subscribe([topic])
    deadline_s = time.monotonic() + WAIT_S
    while not consumer.assignment():
        assert time.monotonic() < deadline_s, "no assignment"
        consumer.poll(0.1)
    try:
        yield consumer
    finally:
        consumer.close()


def committed(cli: CommandLine, group: str) -> dict[int, int | None]:
    return {
        item["partition"]: item["committed"]
        for item in cli.json("groups", "describe", group)["partitions"]
    }


def test_reset_offsets(cli: CommandLine, topic: str) -> None:
    group = unique("reset")
    cli("groups", "reset-offsets", group, "-t", topic, "--to-latest", "--execute")
    assert committed(cli, group) == {0: 20, 1: 20}
    ways = [
        (["--to-earliest"], {0: 0, 1: 0}),
        (["--to-offset", "7"], {0: 7, 1: 7}),
        (["--shift-by", "3", "-t", f"{topic}:1"], {0: 7, 1: 10}),
        (["--shift-by", "-100"], {0: 0, 1: 0}),
        (["--to-offset", "1000"], {0: 20, 1: 20}),
        (["--to-timestamp", str(FIRST_MS + 4)], {0: 4, 1: 4}),
        (["--to-current"], {0: 4, 1: 4}),
        (["--to-datetime", "2023-11-14T22:13:20.009+00:00"], {0: 9, 1: 9}),
        (["--by-duration", "1h"], {0: 20, 1: 20}),
    ]
    for options, expected in ways:
        before = committed(cli, group)
        planned = cli.json("groups", "reset-offsets", group, *options)
        assert (planned["dry_run"], committed(cli, group)) == (True, before)
        cli("groups", "reset-offsets", group, *options, "--execute")
        assert committed(cli, group) == expected, options
        assert {
            item["partition"]: item["new"] for item in planned["offsets"]
        }.items() <= expected.items()
    shown = cli("groups", "reset-offsets", group, "--to-earliest").splitlines()
    assert [line.split() for line in shown[:3]] == [
        ["TOPIC", "PARTITION", "COMMITTED", "NEW"],
        [topic, "0", "20", "0"],
        [topic, "1", "20", "0"],
    ]
    assert shown[4] == "nothing is changed yet: --execute commits the new offsets"
    assert committed(cli, group) == {0: 20, 1: 20}


def test_the_lag_is_incomplete_without_a_committed_offset(cli: CommandLine, topic: str) -> None:
    """The group has read only partition 0, so its lag in partition 1 is unknown."""
    group = unique("partial")
    cli("topics", "add-partitions", topic, "--to", "3")
    cli("groups", "reset-offsets", group, "-t", f"{topic}:0", "--to-offset", "15", "--yes")
    described = cli.json("groups", "describe", group)
    assert [(item["committed"], item["end"], item["lag"]) for item in described["partitions"]] == [
        (15, 20, 5),
        (None, 20, None),
        (None, 0, 0),
    ]
    assert (described["lag"], described["lag_max"], described["partitions_without_lag"]) == (
        5,
        25,
        1,
    )
    shown = cli("groups", "describe", group)
    assert "5 to 25 (1 partition without a committed offset)\n" in shown
    assert [group, "empty", "5+"] in [
        line.split()[:3] for line in cli("groups", "list").splitlines()
    ]
    assert [topic, "1", "-", "20", "-", "-", "-", "-"] in [
        line.split() for line in shown.splitlines()
    ]


def test_describe_a_group_with_members_and_remove_them(cli: CommandLine, topic: str) -> None:
    group = unique("busy")
    with member(cli, topic, group, **{"group.instance.id": "first", "client.id": "reader"}):
        described = cli.json("groups", "describe", group)
        assert (described["state"], described["type"], len(described["members"])) == (
            "stable",
            "classic",
            1,
        )
        assert (described["members"][0]["instance"], described["members"][0]["assigned"]) == (
            "first",
            {topic: [0, 1]},
        )
        assert {item["client"] for item in described["partitions"]} == {"reader"}
        assert f"{topic}:0,1" in cli("groups", "describe", group, "--members")
        (refusal,) = cli.errors("groups", "reset-offsets", group, "--to-earliest", "-t", topic)
        assert refusal.startswith(f"group {group} is stable and has 1 member: stop its members")
        assert cli.errors("groups", "delete", "--yes", group) == [
            f"group {group}: it has members: stop them first"
        ]
        assert cli.errors("groups", "remove-members", group, "--instance", "second") == [
            f"group {group} has no member 'second'"
        ]
        removed = cli.json("groups", "remove-members", group, "--instance", "first")
        assert [item["instance"] for item in removed["removed"]] == ["first"]


def test_the_advice_of_a_refused_reset_removes_a_crashed_member(
    cli: CommandLine, topic: str
) -> None:
    group = unique("crashed")
    # A static member does not leave its group when it ends, just like one that has crashed.
    with member(cli, topic, group, **{"group.instance.id": "first"}):
        pass
    reset = ("groups", "reset-offsets", group, "--to-offset", "5", "-t", topic, "--execute")
    (refusal,) = cli.errors(*reset)
    assert "until its session times out" in refusal
    cli(*refusal.split("`")[1].split()[1:])
    cli(*reset)
    assert {each["committed"] for each in cli.json("groups", "describe", group)["partitions"]} == {
        5
    }


def test_watch_a_group_catch_up(cli: CommandLine, topic: str) -> None:
    group = unique("slow")
    cli("groups", "reset-offsets", group, "-t", topic, "--to-offset", "5", "--execute")
    command = command_for(cli.cluster, "--json", "groups", "describe", group, "--watch")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        first = json.loads(process.stdout.readline())
        assert (first["lag"], first["read_per_s"], first["catch_up_s"]) == (30, None, None)
        cli("groups", "reset-offsets", group, "-t", topic, "--to-offset", "10", "--execute")
        second = next(found for line in process.stdout if (found := json.loads(line))["lag"] == 20)
        assert second["read_per_s"] > 0
        assert second["written_per_s"] == 0
        assert second["catch_up_s"] == pytest.approx(20 / second["read_per_s"], rel=0.2)
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_S) == 130
    (listed,) = [item for item in cli.json("groups", "list") if item["group"] == group]
    assert listed["lag"] == 20


def test_list_groups_by_state(cli: CommandLine, topic: str) -> None:
    group = unique("idle")
    cli("groups", "reset-offsets", group, "-t", topic, "--to-latest", "--execute")
    (listed,) = [
        item for item in cli.json("groups", "list", "--state", "empty") if item["group"] == group
    ]
    assert (listed["state"], listed["coordinator"] in (1, 2, 3)) == ("empty", True)
    assert group not in {
        item["group"]
        for item in cli.json(
            "groups", "list", "--state", "stable", "--state", "preparing-rebalance"
        )
    }
    assert cli.errors("groups", "list", "--state", "asleep", status=2)[0].startswith(
        "--state 'asleep' is none of "
    )


def test_delete_offsets_and_groups(cli: CommandLine, topic: str) -> None:
    first = unique("gone")
    second = unique("gone")
    for group in (first, second):
        cli("groups", "reset-offsets", group, "-t", topic, "--to-latest", "--execute")
    assert (
        cli("groups", "delete-offsets", "--yes", first, "-t", f"{topic}:1")
        == f"deleted the offset of {topic}-1\n"
    )
    assert committed(cli, first) == {0: 20, 1: None}
    assert cli.errors("groups", "delete-offsets", "--yes", first, "-t", "nowhere") == [
        f"group {first} has no committed offsets for these topics"
    ]
    outcome = cli.json("groups", "delete", "--yes", first, "nobody", second, status=1)
    assert outcome == {
        "deleted": [{"group": first}, {"group": second}],
        "failed": [{"group": "nobody", "error": "no such group"}],
    }
    assert cli.errors("groups", "describe", first, second) == [
        f"group {first}: no such group",
        f"group {second}: no such group",
    ]
    assert cli.errors("groups", "reset-offsets", first, "--to-latest") == [
        f"group {first}: no such group"
    ]


def test_groups_of_the_consumer_protocol(cli: CommandLine, topic: str) -> None:
    group = unique("new")
    with member(
        cli, topic, group, **{"group.protocol": "consumer", "group.remote.assignor": "range"}
    ):
        described = cli.json("groups", "describe", group)
        assert (described["state"], described["type"], described["assignor"]) == (
            "stable",
            "consumer",
            "range",
        )
        assert described["epoch"] >= described["assignment_epoch"] >= 1
        (found,) = described["members"]
        assert (found["subscribed"], found["assigned"], found["target"]) == (
            [topic],
            {topic: [0, 1]},
            {topic: [0, 1]},
        )
        assert group in {item["group"] for item in cli.json("groups", "list", "--type", "consumer")}
        assert group not in {
            item["group"] for item in cli.json("groups", "list", "--type", "classic")
        }
        assert group in {
            item["group"]
            for item in cli.json("groups", "list", "--type", "consumer", "--state", "stable")
        }


class ConsumerMember(ShareMember):
    """The same in a consumer group."""

    HEARTBEAT = 68

    def _fields(self, epoch: int) -> dict[str, Any]:
        return {
            "subscribed_topic_names": [self._topic],
            "rebalance_timeout": 60_000,
            "topic_partitions": [] if epoch == 0 else None,
        }


class StreamsMember(ShareMember):
    """The same in a group of Kafka Streams."""

    HEARTBEAT = 88

    @staticmethod
    def _has_partitions(answer: Any) -> bool:
        return bool(answer.active_tasks)

    def _fields(self, epoch: int) -> dict[str, Any]:
        lists = (
            "source_topic_regex",
            "state_changelog_topics",
            "repartition_sink_topics",
            "repartition_source_topics",
            "copartition_groups",
        )
        subtopology = {
            "subtopology_id": "0",
            "source_topics": [self._topic],
            **dict.fromkeys(lists, ()),
        }
        tasks = dict.fromkeys(
            ("active_tasks", "standby_tasks", "warmup_tasks"), () if epoch == 0 else None
        )
        topology = {"epoch": 0, "subtopologies": [subtopology]} if epoch == 0 else None
        unchanged = dict.fromkeys(("client_tags", "task_offsets", "task_end_offsets"))
        own = {
            "process_id": "p",
            "rebalance_timeout": 60_000,
            "topology": topology,
            "endpoint_information_epoch": 0,
            "shutdown_application": False,
        }
        return own | tasks | unchanged


@pytest.mark.parametrize("kind", [ConsumerMember, ShareMember, StreamsMember])
def test_remove_members_that_have_epochs(
    cli: CommandLine, topic: str, kind: type[ShareMember]
) -> None:
    group = unique("crashed")
    kind(cli, group, topic).__enter__()
    assert cli.json("groups", "remove-members", group, "--all") == {
        "group": group,
        "removed": [{"member": "m", "instance": None}],
        "failed": [],
    }
    assert cli.json("groups", "describe", group)["state"] == "empty"
    assert cli.errors("groups", "remove-members", group, "--member", "m") == [
        f"group {group} has no member 'm'"
    ]


def test_share_groups(cli: CommandLine, topic: str) -> None:
    group = unique("workers")
    with ShareMember(cli, group, topic):
        found = cli.json("groups", "describe", group)
        assert (
            found["type"],
            found["state"],
            [member["assigned"] for member in found["members"]],
        ) == ("share", "stable", [{topic: [0, 1]}])
        assert (
            "stop its members first"
            in cli.errors(
                "groups", "reset-offsets", group, "--to-earliest", "-t", topic, "--execute"
            )[0]
        )
        assert "stop them first" in cli.errors("groups", "delete", group, "-y")[0]
    cli("groups", "reset-offsets", group, "--to-offset", "5", "-t", topic, "--execute")
    found = cli.json("groups", "describe", group)
    assert (found["lag"], [(row["start"], row["lag"]) for row in found["partitions"]]) == (
        30,
        [(5, 15), (5, 15)],
    )
    assert {"group": group, "state": "empty", "lag": 30, "type": "share"}.items() <= next(
        each for each in cli.json("groups", "list", "--type", "share") if each["group"] == group
    ).items()
    assert (
        "whole topics"
        in cli.errors("groups", "delete-offsets", group, "-t", f"{topic}:0", "-y", status=2)[0]
    )
    cli("groups", "delete-offsets", group, "-t", topic, "-y")
    assert cli.json("groups", "describe", group)["partitions"] == []
    cli("groups", "delete", group, "-y")
    assert "no such group" in cli.errors("groups", "describe", group)[0]
