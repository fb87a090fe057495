"""The keys of a scenario file, with their values. The manual's reference is generated from them."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, NamedTuple

from raftlog.base.text.names import quoted_with_hint

from .expectations import EXPECTATIONS
from .faults import KINDS_OF_LINKS, WAYS
from .roles import LEADER_OF, LEADER_OF_TOPIC, LEADERS_OF_PARTITIONS, PARTITIONS, ROLES


class Values(NamedTuple):
    """The values that a key accepts. `choices` are only named in errors."""

    description: str
    accepts: Callable[[Any], bool]
    choices: str = ""


class Key(NamedTuple):
    values: Values
    meaning: str


class Measure(NamedTuple):
    """What the limit of a scenario applies to. `qualifier` follows the limit in a list."""

    description: str
    qualifier: str = ""


# By the key `measure` of a scenario.
MEASURES: Final = {
    "fault": Measure("longest time in which a partition accepted no write"),
    "cure": Measure(
        "time from the repair until all partitions accepted a write", "after the repair"
    ),
    "pace": Measure("time until writes no longer waited for the slow node", "at full speed"),
}


def _is_count(value: Any) -> bool:
    return type(value) is int and value >= 0


def _is_number(value: Any) -> bool:
    return type(value) in (int, float) and 0 <= value < math.inf


def _is_among(value: Any, choices: Collection[str]) -> bool:
    return isinstance(value, str) and value in choices


def _one_of(choices: Collection[str]) -> Values:
    return Values(f"one of {', '.join(choices)}", lambda value: _is_among(value, choices))


def _are_nodes(value: Any) -> bool:
    if isinstance(value, str) and value.startswith(LEADER_OF_TOPIC):
        return value != LEADER_OF_TOPIC
    return (_is_count(value) and value > 0) or _is_among(value, (*ROLES, *LEADERS_OF_PARTITIONS))


def _are_expectations(value: Any) -> bool:
    names = value if isinstance(value, list) else [value]
    return all(_is_among(name, EXPECTATIONS) for name in names)


STRING: Final = Values("a string", lambda value: isinstance(value, str))
SWITCH: Final = Values("true or false", lambda value: isinstance(value, bool))
NUMBER: Final = Values("a number from 0", _is_number)
SECONDS: Final = Values("a number of seconds", _is_number)
COUNT: Final = Values("a whole number from 0", _is_count)
PERCENT: Final = Values("a number from 0 to 100", lambda value: _is_number(value) and value <= 100)
TABLE: Final = Values("a table", lambda value: isinstance(value, dict))
TABLES: Final = Values(
    "a list of tables",
    lambda value: isinstance(value, list) and all(isinstance(item, dict) for item in value),
)
WORDS: Final = Values(
    "a list of strings",
    lambda value: isinstance(value, list) and all(isinstance(item, str) for item in value),
)
RECORD_BYTES_MAX: Final = 100_000
RECORD_SIZE: Final = Values(
    f"a whole number from 0 to {RECORD_BYTES_MAX}",
    lambda value: _is_count(value) and value <= RECORD_BYTES_MAX,
)
NODES: Final = Values(
    "a role, or a node's number without quotes",
    _are_nodes,
    f"the roles are {', '.join(ROLES)}, {LEADER_OF_TOPIC}TOPIC, "
    f"and {LEADER_OF}0 to {LEADER_OF}{PARTITIONS - 1}",
)
EXPECT: Final = Values(
    "a list of expectations", _are_expectations, f"the expectations are {', '.join(EXPECTATIONS)}"
)

FILE_KEYS: Final[Mapping[str, Key]] = {
    "title": Key(STRING, "The heading of the report. Required."),
    "about": Key(STRING, "A longer description."),
    "steps": Key(TABLES, "The steps of one round. A scenario has either `steps` or `parts`."),
    "parts": Key(TABLES, "Several lists of steps, each repaired and measured separately."),
    "settings": Key(TABLE, "Settings of all nodes."),
    "apply": Key(STRING, "A file of `raftlog apply` for the cluster, unless `--apply` is given."),
    "program": Key(TABLE, "[Your own program](#your-own-program), and where its records are."),
    "tuned": Key(
        SWITCH,
        "With `false`, nodes and clients run with their default settings, and the limit for writes "
        "also holds for each single producer, consumer and group. By default, they get shorter "
        "timeouts, which the report lists.",
    ),
    "copies": Key(
        SWITCH, "Clients also copy the topic in transactions. The copies must equal the original."
    ),
    "record_bytes": Key(RECORD_SIZE, "The run's own producers pad their records to this size."),
    "nodes_min": Key(COUNT, "The scenario is refused with fewer `--nodes`. Default: 3."),
    "spare_nodes": Key(COUNT, "The number of brokers that the action `grow` adds. Default: 0."),
    "minutes": Key(NUMBER, "How long new rounds start, unless `--minutes` is given. Default: 1."),
}
# A scenario and its parts can have these keys.
ROUND_KEYS: Final[Mapping[str, Key]] = {
    "expect": Key(EXPECT, "What must happen between the first fault and the end of the round."),
    "writes_resume_within_s": Key(
        SECONDS, "The limit for the time without writes, as `measure` defines it. Required."
    ),
    "measure": Key(
        _one_of(tuple(MEASURES)),
        "`fault`, the default, measures the longest time in which a partition acknowledged no "
        "write with `acks=all`. `cure` measures from the last repair until each partition has "
        "acknowledged one. Use it for faults that no cluster can work through. `pace` is like "
        "`fault`, but also measures from the first fault until writes no longer wait for a slow "
        "node. They wait in each second in which a partition's median write takes the `delay_ms` "
        "of `slow_disk` or `slow`, or half that of `starve`.",
    ),
    "repeated_within_s": Key(
        SECONDS,
        "Replaces that limit after the first round. Nodes are more patient with a link that has "
        "failed lately.",
    ),
    "repair_pauses_s_max": Key(SECONDS, "The limit for pauses after the last repair."),
    "reads_resume_within_s": Key(
        SECONDS,
        "Puts each node into a rack of its own, with a consumer that reads from the replica there. "
        "It limits the pauses of these consumers, and the time until they read from all followers "
        "again.",
    ),
    "keeps_leaders": Key(SWITCH, "`true` is the same as expecting `no-failover`."),
}
PART_KEYS: Final[Mapping[str, Key]] = {
    "name": Key(STRING, "The name of the part in the results. Required."),
    "title": Key(STRING, "Printed when the part begins. Required."),
    "about": FILE_KEYS["about"],
    "steps": Key(TABLES, "The steps of the part. Required."),
    "optional": Key(
        SWITCH,
        "If a step does not apply to your program, the verdict lists the part as not tested. "
        "Otherwise the run fails.",
    ),
}
# The fields of `Program`. Each is also an option of `chaos run`.
PROGRAM_KEYS: Final[Mapping[str, Key]] = {
    "command": Key(
        WORDS,
        "The program and its arguments, in which `{bootstrap}` stands for the cluster's addresses. "
        "Without it, the run waits for a program that you start by hand.",
    ),
    "input": Key(STRING, "The topic that it reads. The run writes numbered records there."),
    "output": Key(STRING, "The topic that it writes."),
    "arrived": Key(
        WORDS,
        "Instead of `output`: a command that prints the id of each record that has arrived, one in "
        "each line. It runs several times.",
    ),
    "examples": Key(
        STRING, "A file with values for the input, as JSON lines or CSV. The first 100 are used."
    ),
    "id": Key(
        STRING,
        "The field that has the id, such as `order.id`. By default, the id is the record's key.",
    ),
    "output_id": Key(STRING, "The field that has the id in the output, if it is another one."),
    "printed": Key(STRING, "A file to which a producer appends its ids, instead of printing them."),
    "pattern": Key(
        STRING,
        "A regular expression whose first group finds the id in a line of a producer's standard "
        "output, or else of its standard error. By default, each line of its standard output that "
        "has one word is an id.",
    ),
    "exactly_once": Key(SWITCH, "A repeated record fails the run."),
    "in_order": Key(
        SWITCH, "A record that overtakes another of the same partitions fails the run."
    ),
    "restarts": Key(SWITCH, "The program may end at any fault, as under a service manager."),
    "base_port": Key(COUNT, "The program's port of node 1. Those of the other nodes follow."),
}
STEP_KEYS: Final[Mapping[str, Key]] = {
    "do": Key(STRING, "The action. Required."),
    "after_s": Key(SECONDS, "The time to wait before the action. Default: 0."),
    "expect": Key(EXPECT, "What must happen between this step and the next one."),
}
# The parameters of the actions in faults.py.
ACTION_KEYS: Final[Mapping[str, Key]] = {
    "nodes": Key(NODES, "The nodes that the action applies to."),
    "to": Key(NODES, "The far end of the links. Default: all other nodes."),
    "links": Key(
        _one_of(KINDS_OF_LINKS),
        "`all`: all connections between the nodes. `controller`: those to controllers, including "
        "Raft's. `replication`: those between brokers. `broker-port`: only those that other "
        "brokers open to `nodes`, as with a firewall. `clients`: those of clients, which needs "
        "`--network namespaces`.",
    ),
    "direction": Key(_one_of(WAYS), "`out` cuts what `nodes` send, and `in` what they receive."),
    "above_bytes": Key(
        COUNT,
        "Only larger packets are dropped, as in a tunnel with a wrong MTU. It needs "
        "`--network namespaces`.",
    ),
    "delay_ms": Key(NUMBER, "The delay of a link in each direction, or of each flush."),
    "jitter_ms": Key(NUMBER, "The delay varies by up to this much."),
    "loss_percent": Key(
        PERCENT, "The share of lost packets. Proxies simulate each loss as a delay of 200 ms."
    ),
    "clients": Key(SWITCH, "Also slows the links of clients. It needs `--network namespaces`."),
    "spare_bytes": Key(COUNT, "The room that is left."),
    "throttle_bytes_per_s": Key(COUNT, "Limits the rate at which each node copies moved replicas."),
    "at_commit": Key(SWITCH, "Wait until a commit is stored, and kill before its answer arrives."),
    "timeout_s": Key(SECONDS, "The step fails after this time."),
}


def check_keys(
    table: Mapping[str, Any], keys: Mapping[str, Key], *, required: Collection[str]
) -> None:
    """Raise ValueError if a key is unknown or missing, or has a wrong value."""
    for name, value in table.items():
        if name not in keys:
            raise ValueError(
                f"unknown key {quoted_with_hint(name, keys)}; the keys are {', '.join(keys)}"
            )
        values = keys[name].values
        if not values.accepts(value):
            choices = f"; {values.choices}" if values.choices else ""
            written = json.dumps(value, default=str, ensure_ascii=False)
            raise ValueError(f"{name} is {values.description}, not {written}{choices}")
    for name in required:
        if name not in table:
            raise ValueError(f"the key {name} is missing")
