"""`raftlog topics reassign`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from command_line import CommandLine, produce, unique


def replicas_of(cli: CommandLine, topic: str) -> list[list[int]]:
    return [item["replicas"] for item in cli.json("topics", "describe", topic)["partitions"]]


def test_show_execute_and_revert_a_plan(cli: CommandLine, tmp_path: Path) -> None:
    topic = unique("moved")
    cli("topics", "create", "--if-not-exists", topic, "--replica-assignment", "1:2,1:2,2:1,2:1")
    produce(cli.cluster, topic, dict.fromkeys(range(4), 100), size=1000)
    plan: Any = cli.json("topics", "reassign", topic, "--to-brokers", "2,3", "--generate")
    assert {node for item in plan["partitions"] for node in item["replicas"]} == {2, 3}
    assert "4 partitions of 4 would change, 4 replicas would be copied" in cli(
        "topics", "reassign", topic, "--to-brokers", "2,3", "--generate"
    )
    assert "4 partitions of 4 would change" in cli(
        "topics", "reassign", topic, "--to-brokers", "2,3", "--generate", "--watch"
    )
    assert replicas_of(cli, topic) == [[1, 2], [1, 2], [2, 1], [2, 1]]
    there = tmp_path / "there.json"
    back = tmp_path / "back.json"
    there.write_text(json.dumps(plan))
    done = cli.json(
        "topics",
        "reassign",
        "--plan",
        str(there),
        "--execute",
        "--watch",
        "--save-current",
        str(back),
    )
    assert (done["moving"], done["failed"], {item["state"] for item in done["partitions"]}) == (
        0,
        [],
        {"complete"},
    )
    assert replicas_of(cli, topic) == [item["replicas"] for item in plan["partitions"]]
    assert (
        cli.json("topics", "reassign", topic, "--to-brokers", "2,3", "--generate")["partitions"]
        == plan["partitions"]
    )
    again = cli.errors(
        "topics", "reassign", "--plan", str(there), "--execute", "--save-current", str(back)
    )
    assert again == [f"{back}: file exists"]  # A second run must not overwrite the way back.
    cli("topics", "reassign", "--plan", str(back), "--execute")
    cli("topics", "reassign", "--plan", str(back), "--watch")
    cli("topics", "reassign", "--plan", str(back), "--verify")
    assert replicas_of(cli, topic) == [[1, 2], [1, 2], [2, 1], [2, 1]]
    lines = cli.errors("topics", "reassign", "--plan", str(there), "--verify")
    assert len(lines) == 4
    assert lines[0].startswith(f"{topic}-0: on 1,2 instead of ")


def test_cancel_a_throttled_move(cli: CommandLine, tmp_path: Path) -> None:
    topic = unique("throttled")
    cli("topics", "create", "--if-not-exists", topic, "--replica-assignment", "1")
    for _ in range(5):  # A throttle does not limit the first fetch.
        produce(cli.cluster, topic, {0: 4000}, size=1000)
    plan = tmp_path / "plan.json"
    plan.write_text(json.dumps({"partitions": [{"topic": topic, "partition": 0, "replicas": [2]}]}))
    started = cli("topics", "reassign", "--plan", str(plan), "--execute", "--throttle", "1000")
    assert started.startswith(f"moving {topic}-0 from 1 to 2\nthe throttle stays until")
    assert cli.json("topics", "reassign", topic) == [
        {"topic": topic, "partition": 0, "replicas": [2], "adding": [2], "removing": [1]}
    ]
    assert cli.json("topics", "reassign", "--plan", str(plan), "--verify")["moving"] == 1
    assert (
        cli.json("topics", "reassign", "--plan", str(plan), "--execute", "--throttle", "1500")[
            "started"
        ]
        == []
    )
    (rate,) = cli.json("configs", "get", "broker", "2", "follower.replication.throttled.rate")[
        "configs"
    ]
    assert rate["value"] == "1500"
    throttled = cli.json("topics", "describe", topic)["configs"]
    assert throttled == {
        "leader.replication.throttled.replicas": "0:1",
        "follower.replication.throttled.replicas": "0:2",
    }
    rates = cli.json("configs", "get", "broker", "2")["configs"]
    assert {"leader.replication.throttled.rate", "follower.replication.throttled.rate"} <= {
        config["name"] for config in rates
    }
    assert cli("topics", "reassign", "--cancel", topic) == f"cancelled {topic}-0: back to 1\n"
    assert cli.json("topics", "describe", topic)["configs"] == {}
    assert not any(
        "throttled" in config["name"]
        for config in cli.json("configs", "get", "broker", "2")["configs"]
    )


def test_change_the_replication_factor(cli: CommandLine) -> None:
    topic = unique("replicated")
    cli("topics", "create", "--if-not-exists", topic, "-p", "3", "-r", "1")
    cli("topics", "reassign", topic, "-r", "3", "--execute", "--watch")
    assert [sorted(replicas) for replicas in replicas_of(cli, topic)] == [[1, 2, 3]] * 3
    cli("topics", "reassign", topic, "-r", "2", "--execute", "--watch")
    assert [len(replicas) for replicas in replicas_of(cli, topic)] == [2] * 3
    assert cli("topics", "reassign") == "no partition is being moved\n"
    assert cli("topics", "reassign", "--watch") == "no partition is being moved\n"
    assert cli.json("topics", "reassign") == []
    assert cli.json("topics", "reassign", "--cancel") == {"cancelled": [], "failed": []}


def test_errors_about_moves(cli: CommandLine, tmp_path: Path) -> None:
    topic = unique("unmoved")
    cli("topics", "create", "--if-not-exists", topic, "--replica-assignment", "1,2")
    plan = tmp_path / "plan.json"
    wanted = [("nowhere", 0, [1]), (topic, 0, [99]), (topic, 1, [3])]
    plan.write_text(
        json.dumps(
            {
                "partitions": [
                    {"topic": name, "partition": number, "replicas": nodes}
                    for name, number, nodes in wanted
                ]
            }
        )
    )
    outcome = cli.json("topics", "reassign", "--plan", str(plan), "--execute", status=1)
    assert [(item["topic"], item["partition"]) for item in outcome["started"]] == [(topic, 1)]
    assert {(item["topic"], item["partition"]) for item in outcome["failed"]} == {
        ("nowhere", 0),
        (topic, 0),
    }
    assert cli.errors("topics", "reassign", topic, "-r", "9", status=2)[0].startswith(
        "9 replicas need 9 brokers"
    )
    assert cli.errors("topics", "reassign", topic, "--to-brokers", "1,99")[0].startswith(
        "broker 99 is not available"
    )
    assert cli.errors("topics", "reassign", "nowhere", "-r", "1") == ["no such topic: 'nowhere'"]
    plan.write_text("{")
    assert cli.errors("topics", "reassign", "--plan", str(plan), "--execute")[0].startswith(
        f"{plan} is not JSON"
    )
