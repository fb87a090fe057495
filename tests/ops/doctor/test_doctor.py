"""The checks of `raftlog doctor`: from what is known about a cluster to what is wrong with it."""

from __future__ import annotations

import dataclasses
import shlex
from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import typer
from raftlog_cli.commands.doctor import exit_status
from raftlog_cli.main import make_app

from raftlog.base.dead_letters import TOPIC_NAME
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.archive_questions import ArchiveAnswer
from raftlog.base.protocol.archive_report import ArchiveReport, Filling, Late, Problem, Stray
from raftlog.base.protocol.aside_report import AsideReport, Kept, Waiting
from raftlog.base.protocol.clocks import CONFIG_NAME as CLOCK_CONFIG_NAME
from raftlog.base.protocol.clocks import ClockReport
from raftlog.base.protocol.health_report import (
    FaultReport,
    GrowingBacklog,
    HealthReport,
    HungDisk,
    IdTaker,
    QueueReport,
    Refusal,
)
from raftlog.base.protocol.scrub_report import DiskScrub, OpenDamage, ScrubReport
from raftlog.clients.admin.acls import Acl
from raftlog.clients.admin.dead_letter_topics import DeadLetterProblem
from raftlog.ops.doctor.checks import CHECKS, examine, left_out
from raftlog.ops.doctor.checks.archive import archive_notes
from raftlog.ops.doctor.checks.disks import seconds_until_full
from raftlog.ops.doctor.checks.power import power_notes
from raftlog.ops.doctor.checks.producers import producer_id_notes
from raftlog.ops.doctor.clocks import clock_reports
from raftlog.ops.doctor.facts import (
    BadBatch,
    Broker,
    Clock,
    Damage,
    Directory,
    Facts,
    Growth,
    OpenTransaction,
    Partition,
    Queue,
    Quorum,
    Reading,
    Replica,
    Scrubs,
    SetAside,
    Setting,
    Voter,
)
from raftlog.ops.doctor.findings import Level, listed
from raftlog.ops.doctor.survey import read_quorum
from raftlog.pipelines.job_state.evidence import Evidence, JobEvidence
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.job_state.problems import Problem as JobProblem
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.verdict import verdict

GIB = 1 << 30
HOUR_S = 3600.0
OTHER_PROGRAMS = {
    "bin/kafka-server-start.sh",
    "timedatectl",
    "dmesg",
    "chown",
    "rm",
    "iostat",
    "nc",
}
APP = typer.main.get_command(make_app())


def check_command(line: str) -> None:
    """Fail if a command or one of its options does not exist."""
    program, *words = shlex.split(line)
    if program in OTHER_PROGRAMS:
        return
    assert program == "raftlog", line
    command = APP
    while words and hasattr(command, "commands"):
        command = command.commands[words.pop(0)]
    options = {
        option
        for parameter in command.params
        for option in (*parameter.opts, *parameter.secondary_opts)
    }
    assert {
        word for word in words if word.startswith("-") and not word[1:2].isdigit()
    } <= options, line


def brokers(*nodes: int, down: tuple[int, ...] = (), **changes: Any) -> dict[int, Broker]:
    return {
        node: Broker(node, "10.0.0.1", 9090 + node, is_fenced=node in down)._replace(**changes)
        for node in nodes
    }


def partition(
    name: str,
    replicas: tuple[int, ...],
    *,
    leader: int | None = None,
    isr: tuple[int, ...] | None = None,
    **more: Any,
) -> Partition:
    topic, _, number = name.rpartition("-")
    return Partition(
        TopicPartition(topic, int(number)),
        replicas[0] if leader is None else leader,
        replicas,
        replicas if isr is None else isr,
        **more,
    )


def topic(**values: str) -> dict[str, Setting]:
    """The settings of a topic, all set for it. `_` stands for `.`."""
    return {name.replace("_", "."): Setting(value, "topic") for name, value in values.items()}


def reading(committed: int, *, start: int = 0, **more: Any) -> Reading:
    return Reading("billing", TopicPartition("orders", 0), committed, start, 1000, **more)


def growing(ends_s: float) -> tuple[Replica]:
    growth = Growth(HOUR_S, 10 * GIB / HOUR_S, ends_s)
    return (Replica(TopicPartition("orders", 0), 10 * GIB, (growth,)),)


def job(name: str, state: Any = "running", **more: Any) -> JobStatus:
    report = JobStatus(name=name, kind="mirror", state=state, host="a", reported_ms=1, **more)
    return verdict(Evidence(now_ms=1, jobs=[JobEvidence(report)]))[0]


HEALTHY = Facts(
    brokers=brokers(1, 2, 3),
    partitions=[
        partition(f"orders-{number}", ((1, 2, 3), (2, 3, 1), (3, 1, 2))[number % 3])
        for number in range(6)
    ],
    quorum=Quorum(1, (Voter(1), Voter(2, 300, 300), Voter(3, 300, 300))),
    broker_settings={
        node: {"min.insync.replicas": Setting("2"), "default.replication.factor": Setting("3")}
        for node in (1, 2, 3)
    },
    topic_settings={
        "orders": {
            "min.insync.replicas": Setting("2"),
            "retention.ms": Setting("604800000"),
            "segment.ms": Setting("604800000"),
        }
    },
    directories=[
        Directory(node, "10.0.0.1", "/srv", None, 100 * GIB, (55 + 5 * node) * GIB)
        for node in (1, 2, 3)
    ],
    readings=[reading(990, recent=900, safe=100)],
    rebalances={"billing": [1000]},
    clocks=[Clock("controller 1", -150)],
    transactions=[OpenTransaction("t1", 3000)],
    damages=[],
)

LOST_OFFSETS = OpenDamage(
    topic="orders",
    partition=0,
    start_offset=10,
    end_offset=20,
    reason="bad",
    has_no_copy=True,
    needs_whole_copy=False,
)
WRONG: dict[str, tuple[dict[str, Any], list[str]]] = {
    "certificates": (
        {
            "brokers": {
                4: Broker(
                    4,
                    "west",
                    9092,
                    silence=(
                        "the TLS handshake failed: its certificate is not valid: "
                        "certificate has expired"
                    ),
                    certificate_problem="certificate has expired",
                )
            }
        },
        ["the certificate of broker 4 (west:9092) is refused: certificate has expired"],
    ),
    "brokers": (
        {
            "brokers": brokers(1, 2, 3, 4, down=(3, 4)),
            "partitions": [
                partition("orders-0", (1, 2, 3), isr=(1, 2)),
                partition("orders-1", (5,)),
            ],
        },
        [
            "broker 3 (10.0.0.1:9093) is down",
            "broker 5 has replicas, but is not registered",
            "broker 4 (10.0.0.1:9094) is down, and has no partitions",
        ],
    ),
    "archive": (
        {
            "archives": {
                1: ArchiveReport(
                    url="s3://b/shop",
                    interval_ms=300_000,
                    state_behind_ms=400_000,
                    late=(Late("orders-0", 900_000), Late("orders-3", 600_000, is_held=True)),
                    problems=(
                        Problem("outage", "uploading", "it is down"),
                        Problem("damage", "reading a/0/b", "a bit is wrong"),
                    ),
                    strays=(Stray("orders-0", 2, "a/0/c.log"),),
                    filling=(Filling("/srv", GIB / HOUR_S),),
                ),
                2: ArchiveReport(
                    url="s3://b/other",
                    interval_ms=300_000,
                    is_read_only=True,
                    problems=(
                        Problem("claim", "claiming", "it is down"),
                        Problem("new", "reading", "no"),
                    ),
                ),
                3: None,
            }
        },
        [
            "archive.url is s3://b/shop on broker 1; s3://b/other on broker 2; not set on broker 3",
            "brokers 1 and 2 can't use the archive: uploading failed: it is down",
            "broker 1 found a damaged object in the archive: reading a/0/b failed: a bit is wrong",
            "broker 2 only reads the archive: archive.read.only is true",
            "the archive lacks the last 15m 0s of partition orders-0",
            "the archive lacks the last 10m 0s of partition orders-3, because of open transactions",
            (
                "the archive lacks the changes of topics, configs, "
                "ACLs and users of at least the last 6m 40s"
            ),
            "while uploads are behind, the disk of broker 1 lasts for 2d 12h",
            "2 remote segments of partition orders-0 are not part of the log, such as a/0/c.log",
        ],
    ),
    "hung-disks": (
        {"health": {1: HealthReport(), 2: HealthReport(HungDisk("/srv", 45_000))}},
        ["the disk of broker 2 hangs: /srv has not answered for 45s"],
    ),
    "slow-disks": (
        {"health": {1: HealthReport(faults=(FaultReport(2, "slow-disk", "id", 300),))}},
        ["the disk of broker 2 needs 300 ms for a flush"],
    ),
    "damage": (
        {"scrubs": Scrubs({1: ScrubReport(damage=(LOST_OFFSETS,), damage_count=3)}, now_ms=0)},
        [
            "partition orders-0 is damaged, and has no intact copy: offsets 10 to 19 on broker 1",
            "broker 1 has 2 more damaged ranges than it can list",
        ],
    ),
    "scrubs": (
        {
            "scrubs": Scrubs(
                {1: ScrubReport(interval_ms=1000, disks=(DiskScrub(path="/srv", checked_ms=0),))},
                now_ms=86_400_000,
            )
        },
        ["the scrub of /srv on broker 1 is overdue: the last one ended 1d 0h ago"],
    ),
    "cleaner": (
        {
            "health": {
                2: HealthReport.parse(
                    HealthReport(uncleanable=("users-3",), uncleanable_count=1).format()
                )
            }
        },
        ["broker 2 no longer compacts 1 partition: users-3"],
    ),
    "refused-clients": (
        {
            "health": {
                2: HealthReport(
                    refusals=(
                        Refusal("open files", 448, 448, 0),
                        Refusal("max.connections", 9, 9, 5000, "A"),
                        Refusal("max.connections.per.ip", 1, 1, 0, "A", "10.0.0.7"),
                        Refusal("connection_creation_rate", 0, 0, 0, "A", "10.0.0.8"),
                    )
                )
            }
        },
        [
            "broker 2 refuses new clients: it has 448 connections, "
            "and its limit of open files allows 448",
            "broker 2 refuses new clients: listener A has 9 connections, "
            "and max.connections allows 9",
            "broker 2 refuses new clients from 10.0.0.7: listener A has 1 connection from there, "
            "and max.connections.per.ip allows 1",
            "broker 2 refuses new clients from 10.0.0.8: "
            "they connect more often than the quota connection_creation_rate allows",
        ],
    ),
    "producer-ids": (
        {
            "health": {
                1: HealthReport(id_takers=(IdTaker("web", "10.0.0.7", 600),)),
                2: HealthReport(
                    id_takers=(IdTaker("web", "10.0.0.7", 600), IdTaker("web", "10.0.0.8", 600))
                ),
            }
        },
        ["client web on 10.0.0.7 has taken 1,200 producer ids in the last 10 minutes"],
    ),
    "compaction-backlog": (
        {
            "health": {
                2: HealthReport(
                    compaction_backlog=GrowingBacklog(
                        size_bytes=3 << 30,
                        grown_bytes=1 << 30,
                        duration_ms=900_000,
                        partitions=("users-3",),
                        is_throttled=True,
                    )
                )
            }
        },
        ["compaction on broker 2 falls behind: 3.0 GiB wait, 1.0 GiB more than 15m 0s ago"],
    ),
    "cut-off": (
        {
            "brokers": {
                **brokers(1, 2),
                3: Broker(3, "c", 9092, is_fenced=True, runs_fenced=True, is_cut_off=True),
            },
            "health": {3: HealthReport(unreachable_leaders={1: "timed out", 2: "timed out"})},
        },
        [
            "node 3 runs, but its link to node 1, the active controller, is broken, "
            "and so is its link to node 2"
        ],
    ),
    "unreachable-leaders": (
        {
            "health": dict.fromkeys(
                (2, 3), HealthReport(unreachable_leaders={1: "10.0.0.1:9091: connection refused"})
            ),
            "partitions": [
                partition("orders-0", (1, 2, 3), isr=(1,)),
                partition("orders-1", (2, 3, 1)),
            ],
        },
        ["brokers 2 and 3 can't fetch from broker 1: 10.0.0.1:9091: connection refused"],
    ),
    "set-aside": (
        {
            "set_aside": [
                SetAside(
                    1,
                    "north",
                    AsideReport(
                        (Kept("/a", "orders", 0, 100, "of a test"),),
                        (Waiting("orders", 1, "it is full"),),
                    ),
                ),
                SetAside(2, "north", AsideReport((Kept("/b", "orders", 0, 100, "of a test"),))),
                SetAside(3, "south", AsideReport()),
            ]
        },
        [
            (
                "broker 1 keeps partition orders-1 offline, because it can't set records aside: "
                "it is full"
            ),
            "200 B of records of partition orders-0 are set aside on brokers 1 and 2",
        ],
    ),
    "listeners": (
        {
            "asked": ["north"],
            "brokers": brokers(1, host="localhost")
            | brokers(2)
            | brokers(3, silence="connection refused")
            | brokers(4, silence="no answer in 2.0 s", is_timed_out=True),
        },
        [
            "broker 1 tells clients to connect to localhost:9091",
            "broker 3 (10.0.0.1:9093) can't be reached from this machine: connection refused",
            "broker 4 (10.0.0.1:9094) can't be reached from this machine: no answer in 2.0 s",
        ],
    ),
    "voters": (
        {"quorum": Quorum(1, (Voter(1), Voter(2, 65_000, 65_000), Voter(3, 300, 20_000)))},
        [
            "controller 2 is missing: the active controller has not heard of it for 1m 5s",
            "controller 3 lags: it has not had all of the metadata log for 20s",
        ],
    ),
    "missing-logs": (
        {
            "partitions": [partition("orders-0", (1, 2), isr=(1,))._replace(offline=(2,))],
            "directories": [Directory(2, "h", "/disks/a")],
            "is_raftlog": True,
        },
        ["broker 2 has no log for partition orders-0"],
    ),
    "leaderless": (
        {
            "brokers": brokers(1, 2, down=(2,)),
            "partitions": [
                partition("orders-0", (2, 1), leader=-1, isr=(2,)),
                partition("orders-1", (2,), leader=-1, isr=(2,)),
            ],
        },
        ["2 partitions (orders-0 and orders-1) have no leader"],
    ),
    "under-replicated": (
        {
            "partitions": [
                partition("orders-0", (1, 2), isr=(1,)),
                partition("orders-1", (1, 2, 3), isr=(1, 2), adding=(3,)),
            ]
        },
        ["partition orders-0 is under-replicated: the replica on broker 2 is not in sync"],
    ),
    "in-sync-minimum": (
        {
            "partitions": [
                partition("orders-0", (1, 2, 3), isr=(1,)),
                partition("orders-1", (1, 2, 3), isr=(1, 2)),
            ]
        },
        ["partition orders-0 refuses writes with acks=all"],
    ),
    "log-dirs": (
        {
            "directories": [
                Directory(
                    2, "10.0.0.1", "/srv", "Disk error when trying to access log file on the disk"
                )
            ]
        },
        [
            (
                "the log directory /srv of broker 2 failed: "
                "Disk error when trying to access log file on the disk"
            )
        ],
    ),
    "files": (
        {
            "damages": [
                Damage("the node can't start: setting 'node.id' is missing", "Correct the file.")
            ]
        },
        ["the node can't start: setting 'node.id' is missing"],
    ),
    "disk-space": (
        {
            "directories": [
                Directory(1, "north", "/a", None, 100 * GIB, GIB),
                Directory(1, "north", "/b", None, 100 * GIB, GIB),
                Directory(2, "south", "/a", None, 100 * GIB, 8 * GIB),
                Directory(3, "east", "/a", None, 100 * GIB, 50 * GIB, growing(float("inf"))),
                Directory(4, "west", "/a", None, 100 * GIB, 50 * GIB, growing(4 * HOUR_S)),
            ]
        },
        [
            "the disk of broker 1 has 1.0 GiB of 100.0 GiB free",
            (
                "the disk of broker 3 has 50.0 GiB of 100.0 GiB free, "
                "and will be full in 5h 0m at the present pace"
            ),
            "the disk of broker 2 has 8.0 GiB of 100.0 GiB free",
        ],
    ),
    "durability": (
        {
            "partitions": [
                partition("a-0", (1, 2)),
                partition("b-0", (1, 2, 3)),
                partition("c-0", (1,)),
            ],
            "topic_settings": {
                "a": topic(min_insync_replicas="3"),
                "b": topic(min_insync_replicas="3"),
                "c": topic(min_insync_replicas="2"),
            },
        },
        [
            "topic b has 3 replicas, and min.insync.replicas is 3",
            "topic a has 2 replicas, and min.insync.replicas is 3",
        ],
    ),
    "defaults": (
        {
            "is_raftlog": False,
            "brokers": brokers(1),
            "broker_settings": {1: {"offsets.topic.replication.factor": Setting("3")}},
        },
        [
            (
                "no consumer group can work: offsets.topic.replication.factor is 3, "
                "and there is 1 broker"
            )
        ],
    ),
    "broker-settings": (
        {
            "broker_settings": {
                node: {"num.partitions": Setting("6" if node == 2 else "1", "file", is_fixed=True)}
                for node in (1, 2, 3)
            }
        },
        [
            (
                "brokers have different values of num.partitions: it is 6 on broker 2, "
                "and 1 on the others"
            )
        ],
    ),
    "retention": (
        {
            "topic_settings": {
                "a": topic(
                    cleanup_policy="delete",
                    retention_ms="3600000",
                    segment_ms="604800000",
                    retention_bytes="-1",
                    segment_bytes="1073741824",
                ),
                "b": topic(
                    cleanup_policy="delete", retention_bytes="104857600", segment_bytes="1073741824"
                ),
                "c": topic(
                    cleanup_policy="compact", retention_ms="3600000", segment_ms="604800000"
                ),
                "d": topic(cleanup_policy="delete", segment_ms="604800000")
                | {"retention.ms": Setting("3600000", "file")},
                "with-the-smallest-segments": topic(
                    cleanup_policy="delete", retention_bytes="1000", segment_bytes="1048576"
                ),
            }
        },
        [
            "topic b may keep 1.0 GiB more than retention.bytes, which is 100.0 MiB",
            "topic a may keep 7d 0h more than retention.ms, which is 1h 0m",
        ],
    ),
    "state-topics": (
        {
            "topic_settings": {
                "_schemas": topic(cleanup_policy="delete"),
                "_jobs.a": topic(cleanup_policy="compact"),
            }
        },
        ["topic _schemas holds all schemas of the registry, but it has cleanup.policy=delete"],
    ),
    "unclean-elections": (
        {
            "topic_settings": {
                "a": topic(unclean_leader_election_enable="true", min_insync_replicas="2"),
                "b": topic(unclean_leader_election_enable="true"),
            }
        },
        ["topic a may lose acknowledged records: unclean.leader.election.enable is true"],
    ),
    "schema-access": (
        {
            "partitions": [partition("_schemas-0", (1, 2, 3))],
            "broker_settings": {
                1: {
                    "authorizer.class.name": Setting("StandardAuthorizer"),
                    "schema.registry.acls.enable": Setting("false"),
                }
            },
        },
        [
            (
                "every user may read, change and delete all schemas: "
                "schema.registry.acls.enable is false"
            )
        ],
    ),
    "schema-topic": (
        {
            "broker_settings": {1: {"super.users": Setting("User:node;User:admin")}},
            "schema_acls": [
                Acl(
                    user=user,
                    permission=permission,
                    operation=operation,
                    resource_type="topic",
                    resource_name=name,
                    host="*",
                )
                for user, permission, operation, name in map(
                    str.split,
                    (
                        "anna allow all _*",
                        "anna deny write *",
                        "app allow write *",
                        "app deny all _schemas",
                        "admin allow all *",
                        "bob allow read *",
                    ),
                )
            ],
        },
        ["user anna may change or delete all schemas: an ACL for many topics includes _schemas"],
    ),
    "internal-topics": (
        {
            "partitions": [
                partition("__consumer_offsets-0", (1,)),
                partition("__transaction_state-0", (1, 2, 3)),
            ]
        },
        ["the internal topic __consumer_offsets has only 1 replica"],
    ),
    "single-replicas": (
        {"partitions": [partition("a-0", (1,)), partition("b-0", (1, 2))]},
        ["topic a has only one replica"],
    ),
    "machines": (
        {
            "partitions": [
                partition("a-0", (1, 2, 3)),
                partition("b-0", (2, 1, 3), adding=(2,)),
                partition("c-0", (1, 3)),
            ],
            "machines": {1: "north", 2: "north"},
        },
        [
            "partition a-0 has several replicas on the machine north",
            "controllers 1 and 2 are on the machine north",
        ],
    ),
    "voter-count": ({"quorum": Quorum(1, (Voter(1),))}, ["the cluster has 1 controller"]),
    "clocks": (
        {
            "clocks": [
                Clock("controller 1", -300_000),
                Clock("broker 2", 90_000),
                Clock("broker 3", 1000),
            ]
        },
        [
            (
                "clocks differ from the one of this machine: "
                "controller 1 is 5m 0s behind and broker 2 is 1m 30s ahead"
            )
        ],
    ),
    "leadership": (
        {
            "partitions": [
                partition("orders-0", (1, 2), leader=2),
                partition("orders-1", (2, 1)),
                partition("orders-2", (3, 1), leader=1, isr=(1,)),
            ]
        },
        ["leadership is uneven: other brokers lead 1 partition of broker 1"],
    ),
    "placement": (
        {
            "brokers": brokers(1, 2, 3, 4),
            "partitions": [partition(f"orders-{number}", (1, 2, 3)) for number in range(12)],
        },
        ["replicas are unevenly distributed: broker 4 has 0, the average is 9"],
    ),
    "transactions": (
        {
            "transactions": [
                OpenTransaction("orders-1", 10**6, 17, is_known=False),
                OpenTransaction("t1", 600_000),
                OpenTransaction("t2", 9000),
            ]
        },
        [
            "partition orders-1 has a hanging transaction",
            "a transaction of t1 has been open for 10m 0s",
        ],
    ),
    "dead-letter-topics": (
        {
            "queues": [
                Queue(
                    group="a",
                    now_ms=0,
                    topic_problem=DeadLetterProblem("no topic", "raftlog topics create dlq.a"),
                ),
                Queue(group="without", now_ms=1000),
                Queue(group="long-ago", now_ms=10**9),
                Queue(group="opted-out", now_ms=1000, wants_letters=False),
                Queue(group="just-fixed", now_ms=1000, configs={TOPIC_NAME: "dlq.b"}),
                Queue(group="fixed", now_ms=10**9, configs={TOPIC_NAME: "dlq.b"}),
            ],
            "health": {
                node: HealthReport(
                    queues=tuple(
                        QueueReport(group, lost=node)
                        for group in ("without", "long-ago", "opted-out", "just-fixed", "fixed")
                    )
                )
                for node in (1, 2)
            }
            | {3: HealthReport(queues=(QueueReport("a", stuck_error="too few replicas"),))},
        },
        [
            "no topic",
            "group a has dead letters that can't be written yet",
            "group just-fixed has given up 3 jobs without a dead letter",
        ],
    ),
    "dead-letters": (
        {
            "queues": [
                Queue(
                    group="a",
                    now_ms=0,
                    configs={TOPIC_NAME: "dlq.a"},
                    letter_count=9,
                    is_count_complete=False,
                ),
                Queue(
                    group="done", now_ms=0, configs={TOPIC_NAME: "dlq.a"}, deleted_letter_count=2
                ),
                Queue(group="b", now_ms=0, configs={TOPIC_NAME: "dlq.b"}, deleted_letter_count=2),
            ]
        },
        [
            "group a has at least 9 dead letters in dlq.a",
            "group b has lost up to 2 dead letters in dlq.b",
        ],
    ),
    "queues": (
        {
            "queues": [
                Queue(group="off", now_ms=0, unattended=Counter(jobs=7), unattended_ms=150_000),
                Queue(group="gone", now_ms=0, deleted=Counter(["jobs", "retry.gone.jobs"])),
                Queue(group="long-ago", now_ms=10**9),
                Queue(group="deployed", now_ms=0, unattended=Counter(jobs=7), unattended_ms=9000),
                Queue(
                    group="failing",
                    now_ms=0,
                    topics=["short", "long", "endless"],
                    configs={
                        "share.release.backoff.mode": "exponential",
                        "share.release.backoff.ms": "8000",
                        "share.release.backoff.max.ms": "60000",
                        "share.delivery.count.limit": "10",
                    },
                ),
            ],
            "health": {
                1: HealthReport(
                    queues=(QueueReport("failing", waiting=4), QueueReport("long-ago", deleted=5))
                )
            },
            "topic_settings": {
                topic: {"retention.ms": Setting(kept), "cleanup.policy": Setting("delete")}
                for topic, kept in {"short": "60000", "long": "900000", "endless": "-1"}.items()
            },
        },
        [
            "group off has no worker for 7 jobs in jobs",
            "group gone has lost up to 2 jobs",
            "group failing has 4 jobs waiting after a failure",
            "topic short keeps jobs for 1m 0s, but group failing retries them for 6m 56s",
        ],
    ),
    "beyond-end": (
        {"beyond_end": [reading(1011)]},
        ["group billing is 11 records beyond the end of partition orders-0"],
    ),
    "lost-records": (
        {
            "readings": [
                reading(100, start=300),
                reading(400, start=300, safe=500)._replace(group="soon"),
                reading(600, safe=500)._replace(group="safe"),
                reading(250, start=300, finished=9)._replace(group="workers"),
            ]
        },
        [
            "group billing has lost 200 records of partition orders-0",
            "group workers has lost up to 50 records of partition orders-0",
            "group soon will soon lose records of partition orders-0",
        ],
    ),
    "lag": (
        {
            "readings": [
                reading(100, recent=900),
                reading(900, recent=900)._replace(group="fast"),
                reading(100, recent=900, finished=50)._replace(group="workers"),
            ]
        },
        [
            "group billing is 900 records behind in partition orders-0",
            "group workers is 850 records behind in partition orders-0",
        ],
    ),
    "jobs": (
        {
            "jobs": [
                job("a", "dead"),
                job("b", "stopped", last_error="a gap"),
                job("c", "stuck"),
                job("d", lag_s=9000, retention_left_s=0),
                job("e", "retrying", retention_left_s=HOUR_S),
                job(
                    "f",
                    "differs",
                    problems=(JobProblem(Cause.DIFFERS, "orders", "it lacks a row"),),
                ),
                job("g", lag_s=76 * 2 * HOUR_S, retention_left_s=24 * 2 * HOUR_S),
                job("over", "ended"),
                job("short-retention", lag_s=2 * HOUR_S, retention_left_s=HOUR_S),
                job("long-retention", lag_s=99 * HOUR_S, retention_left_s=48 * HOUR_S),
            ]
        },
        [
            "job a is dead",
            "job b has stopped at a possible loss",
            "job c is stuck",
            "retention may overtake job d now",
            "job e is retrying after an error",
            "job f: orders differs from its source",
            "retention may overtake job e in 1h 0m",
            "retention may overtake job g in 2d 0h",
        ],
    ),
    "bad-batches": (
        {
            "readings": [Reading("billing", TopicPartition("orders", 0), 13, 0, 50)],
            "bad_batches": {(TopicPartition("orders", 0), 13): BadBatch(12, 15, "it is cut off")},
        },
        ["group billing stands at a malformed batch in orders-0, at offset 12"],
    ),
    "rebalances": (
        {
            "rebalances": {
                "billing": list(range(0, 300_000, 30_000)),
                "deployed": list(range(0, 30_000, 3000)),
            }
        },
        ["group billing keeps rebalancing: 10 times in 4m 30s"],
    ),
}


def changed(**changes: Any) -> Facts:
    return Facts(
        **{name: getattr(HEALTHY, name) for name in Facts.__dataclass_fields__}
        | {"unknown": {}}
        | changes
    )


def test_nothing_is_found_in_a_healthy_cluster() -> None:
    assert examine(HEALTHY) == []
    assert examine(Facts()) == []


@pytest.mark.parametrize("sizes", [(4,), (4, 1, 1)], ids=["one-machine", "three-machines"])
def test_no_advice_needs_more_machines_than_there_are(sizes: tuple[int, ...]) -> None:
    machines = [
        [10 * machine + number for number in range(size)] for machine, size in enumerate(sizes, 1)
    ]
    nodes = [node for members in machines for node in members]
    placed = [
        (node, *(members[turn % len(members)] for members in machines if node not in members))
        for turn in range(40)
        for node in nodes
    ]
    facts = Facts(
        brokers=brokers(*nodes),
        partitions=[
            partition(f"{name}-{number}", replicas)
            for name in ("a", "__consumer_offsets")
            for number, replicas in enumerate(placed)
        ],
        quorum=Quorum(10, tuple(Voter(members[0]) for members in machines)),
        machines={node: f"m{node // 10}" for node in nodes},
        broker_settings={node: {} for node in nodes},
    )
    assert examine(facts) == []


@pytest.mark.parametrize("name", ["listeners", "broker-settings"])
def test_no_advice_starts_one_broker_of_a_machine(name: str) -> None:
    facts = changed(**WRONG[name][0], machines={node: f"m{node}" for node in (1, 2, 3, 4)})
    fixes = [
        fix
        for finding in examine(facts, ignored=CHECKS.keys() - {name})
        for fix in finding.fixes
        if not fix.command.startswith("nc ")
    ]
    assert fixes
    assert all(
        fix.command.startswith("raftlog start -c DIR") and "container" in str(fix) for fix in fixes
    )


def test_the_archive_is_mentioned_only_if_there_is_one_or_must_be() -> None:
    without = dict.fromkeys((1, 2, 3))
    tiered = {"orders": topic(remote_storage_enable="true")}
    assert (examine(changed(archives=without)), list(archive_notes(changed(archives=without)))) == (
        [],
        [],
    )
    assert examine(changed(archives={}, topic_settings=tiered, is_raftlog=False)) == []
    (finding,) = examine(changed(archives=without, topic_settings=tiered))
    assert (
        finding.text == "archive.url is not set on brokers 1, 2 and 3, but topic orders is tiered"
    )
    facts = changed(
        archives={
            node: ArchiveReport(url="/a", interval_ms=300_000, unarchived_ms=node * 21_000)
            for node in (1, 2)
        }
    )
    assert examine(facts) == []
    assert list(archive_notes(facts)) == [
        "how much the archive /a lacks is unknown, because there is no figure from broker 3"
    ]


@pytest.mark.parametrize(
    ("of_report", "of_facts", "text"),
    [
        ({}, {}, "the archive /a is up to date (archive.interval.ms is 5m 0s)"),
        ({"unarchived_ms": 42_000}, {}, "lacks at most the last 42s"),
        (
            {"unarchived_ms": 42_000, "problems": (Problem("outage", "uploading", "down"),)},
            {},
            "lacks the last 42s, and more if",
        ),
        (
            {"problems": (Problem("damage", "reading a/0/b", "missing"),)},
            {},
            "may have lost objects",
        ),
        (
            {"is_claimed": False},
            {},
            "unknown, because it has not confirmed the claim of broker 2 yet",
        ),
        ({"is_age_known": False}, {}, "unknown, because broker 2 has not caught up"),
        ({"is_read_only": True}, {}, "unknown, because there is no figure from broker 2"),
        (
            {},
            {"partitions": [partition("orders-0", (1,))._replace(leader=-1)]},
            "unknown, because partition orders-0 has no leader",
        ),
    ],
)
def test_the_figure_of_the_archive_promises_only_what_is_known(
    of_report: dict[str, Any], of_facts: dict[str, Any], text: str
) -> None:
    archives = {
        node: ArchiveReport(url="/a", interval_ms=300_000, **(of_report if node == 2 else {}))
        for node in (1, 2, 3)
    }
    (note,) = archive_notes(changed(archives=archives, **of_facts))
    assert text in note


@pytest.mark.parametrize(
    ("answer", "level"),
    [
        (ArchiveAnswer(error="it is gone"), Level.PROBLEM),
        (ArchiveAnswer(is_pending=True), Level.WARNING),
    ],
    ids=["failed", "pending"],
)
def test_a_store_that_has_just_failed_is_not_up_to_date(
    answer: ArchiveAnswer, level: Level
) -> None:
    archives = dict.fromkeys((1, 2, 3), ArchiveReport(url="/a", interval_ms=300_000))
    facts = changed(archives=archives, failed_stores={2: answer})
    (finding,) = examine(facts)
    assert finding.level is level
    assert finding.text.endswith(answer.error)
    assert "unknown, because broker 2 could not confirm it" in next(archive_notes(facts))


def test_an_unexpected_error_of_the_archive_is_not_taken_for_an_outage() -> None:
    problems = tuple(
        Problem(kind, "uploading", "unexpected KeyError: 1") for kind in ("unexpected", "outage")
    )
    findings = examine(
        changed(
            archives=dict.fromkeys(
                (1, 2, 3), ArchiveReport(url="/a", interval_ms=100, problems=problems)
            )
        )
    )
    assert any(
        "had an unexpected error in the archive: uploading failed: unexpected KeyError"
        in finding.text
        for finding in findings
    )


def test_the_report_on_the_archive_fits_a_string_of_the_protocol() -> None:
    text = ArchiveReport(
        url="\0" * 9000, interval_ms=1, problems=(Problem("outage", "w" * 300, "\0" * 9000),) * 100
    ).format()
    assert len(text.encode()) < 2**15
    assert ArchiveReport.parse(text).problems


def test_followers_that_cannot_reach_their_leader_are_not_blamed() -> None:
    changes, _ = WRONG["unreachable-leaders"]
    found = examine(changed(**changes))
    assert [finding.check for finding in found] == ["unreachable-leaders", "in-sync-minimum"]
    for fix in (fix for finding in found for fix in finding.fixes):
        check_command(fix.command)
        assert "min.insync.replicas" not in fix.command


@pytest.mark.parametrize("isr", [(2, 3), (2, 3, 1)], ids=["out-of-sync", "in-sync"])
def test_a_leader_that_has_handed_over_is_still_named_as_unreachable(isr: tuple[int, ...]) -> None:
    health = {1: HealthReport(), 2: HealthReport(unreachable_leaders={1: "timed out"})}
    partitions = [partition("orders-0", (2, 3, 1), isr=isr)]
    found = examine(changed(health=health, partitions=partitions))
    assert [finding.text for finding in found] == ["broker 2 can't fetch from broker 1: timed out"]


def test_controllers_that_run_without_links_need_no_recovery() -> None:
    (found,) = examine(changed(quorum=Quorum(-1, (), running=(1, 2, 3))))
    assert found.text == "there is no active controller, although nodes 1, 2 and 3 run"
    assert [fix.command for fix in found.fixes] == ["raftlog doctor DIR"]


def test_the_clock_that_the_others_outvote_is_named() -> None:
    # Broker 2 was corrected after the last vote. Node 7 is only a controller.
    seen = {2: 9000, 3: -86_400_000, 7: 60_000}
    reports = {1: ClockReport(True, seen), 2: ClockReport(True, {}), 3: ClockReport(True, seen)}
    (finding,) = examine(changed(clock_reports=reports))
    assert finding.text == (
        "clocks differ from those of the other machines: "
        "node 3 is 1d 0h behind and node 7 is 1m 0s ahead"
    )
    assert finding.subjects == ("node 3", "node 7")


def test_two_clocks_that_disagree_blame_neither() -> None:
    report = ClockReport.parse(ClockReport(False, {1: -60_000}).format())
    (finding,) = examine(changed(clock_reports={1: report, 2: report}))
    assert "no majority tells which is right" in finding.text
    assert [fix.when for fix in finding.fixes] == ["on each machine"]


@pytest.mark.parametrize(
    ("is_confirmed", "clocks"),
    [(False, [Clock("broker 1", -60_000)]), (True, None)],
    ids=["unconfirmed", "confirmed"],
)
def test_an_unconfirmed_clock_is_compared_with_this_machine(
    is_confirmed: bool, clocks: list[Clock] | None
) -> None:
    facts = Facts()
    report = ClockReport(is_confirmed, {}, 40_000)
    config = SimpleNamespace(name=CLOCK_CONFIG_NAME, value=report.format())
    with mock.patch(
        "raftlog.clients.admin.queries.configs.describe_configs",
        lambda _brokers, resource, _names: [config] if resource.node_id == 1 else [],
    ):
        assert clock_reports(mock.Mock(node_ids=lambda: [1, 2]), facts, now_ms=lambda: 100_000) == {
            1: report
        }
    assert facts.clocks == clocks


def test_partitions_that_wait_for_different_brokers_are_one_problem() -> None:
    facts = changed(
        brokers=brokers(1, 2, 3, down=(2, 3)),
        partitions=[
            partition("orders-0", (2, 1), leader=-1, isr=(2,)),
            partition("orders-1", (3, 1), leader=-1, isr=(3,)),
        ],
    )
    (finding,) = examine(facts, ignored=CHECKS.keys() - {"leaderless"})
    assert finding.text == "2 partitions (orders-0 and orders-1) have no leader"


def test_a_partition_waits_for_the_only_flushed_copy_on_a_shared_disk() -> None:
    facts = changed(
        brokers=brokers(1, 2, 3, down=(3,)),
        broker_settings={1: {"log.flush.shared.disk": Setting("box", "file")}},
        partitions=[partition("orders-0", (3, 1, 2), leader=-1, isr=())],
    )
    (finding,) = examine(facts, ignored=CHECKS.keys() - {"leaderless"})
    assert "Broker 3 may have records" in finding.meaning
    assert "only the leader has flushed" in finding.meaning
    assert "elect-leaders --unclean" in finding.fixes[-1].command


def test_a_query_that_differs_leads_to_its_own_guide() -> None:
    differing = job(
        "a", "differs", problems=(JobProblem(Cause.DIFFERS, "totals", "a file is old"),)
    )
    (finding,) = examine(changed(jobs=[dataclasses.replace(differing, kind="sql")]))
    assert [fix.command for fix in finding.fixes] == ["raftlog docs continuous-sql"]


def test_the_topics_of_jobs_get_no_advice() -> None:
    partitions = [partition("_jobs.a-0", (1,)), partition("_jobs.b-0", (2, 3))]
    settings = {"_jobs.b": topic(min_insync_replicas="2", unclean_leader_election_enable="true")}
    assert examine(changed(partitions=partitions, topic_settings=settings)) == []


def test_the_note_on_power_cuts_is_for_unflushed_topics_on_one_machine() -> None:
    def notes(flush: Setting, **changes: Any) -> list[str]:
        settings = {name: {"flush.messages": flush} for name in ("orders", "_schemas")}
        return power_notes(changed(topic_settings=settings, **changes))

    apart = {node: Broker(node, f"host{node}", 9092) for node in (1, 2, 3)}
    assert notes(Setting("1")) == notes(Setting("9"), brokers=apart) == []
    assert notes(Setting("9"), brokers=apart, machines=dict.fromkeys(apart, "box"))
    for source, fix in (("default", "configs set broker default"), ("topic", "topics alter")):
        (note,) = notes(Setting("9", source))
        assert "of topic orders," in note
        assert fix in note
        check_command(note.split("`")[1])


def test_brokers_behind_a_load_balancer_are_not_said_to_be_on_one_machine() -> None:
    settings = {"orders": {"flush.messages": Setting("9")}}
    behind = {node: Broker(node, "balancer", 9090 + node) for node in (1, 2, 3)}
    (note,) = power_notes(changed(topic_settings=settings, brokers=behind))
    assert "if all brokers are on one machine, as their addresses suggest" in note

    machines = {node: f"box{node}" for node in behind}
    assert power_notes(changed(topic_settings=settings, brokers=behind, machines=machines)) == []


def test_every_check_has_a_case() -> None:
    assert WRONG.keys() == CHECKS.keys()


@pytest.mark.parametrize("name", WRONG)
@pytest.mark.parametrize("is_raftlog", [True, False], ids="is_raftlog={}".format)
def test_what_each_check_finds(name: str, is_raftlog: bool) -> None:
    changes, texts = WRONG[name]
    found = examine(changed(**{"is_raftlog": is_raftlog} | changes), ignored=CHECKS.keys() - {name})
    assert [finding.text for finding in found] == texts
    for finding in found:
        assert finding.meaning.endswith(".")
        for fix in finding.fixes:
            check_command(fix.command)


def test_a_stored_default_is_the_same_in_the_spelling_of_an_earlier_release() -> None:
    new = {"log.retention.ms": Setting(""), "log.retention.hours": Setting("-1")}
    old = {"log.retention.ms": Setting("-01", "all brokers"), "log.retention.hours": Setting("168")}
    assert examine(changed(broker_settings={1: new, 2: old, 3: new})) == []


@pytest.mark.parametrize(
    ("release", "source", "count"),
    [("0.8.0", "default", 0), ("0.8.0", "file", 1), ("", "default", 1)],
    ids=["an upgrade", "a chosen value", "Apache Kafka"],
)
def test_an_upgrade_may_change_a_default(release: str, source: str, count: int) -> None:
    old = {"log.retention.hours": Setting("168", source)}
    facts = changed(
        broker_settings={1: {"log.retention.hours": Setting("-1")}, 2: old, 3: old},
        health={
            node: HealthReport(release="0.9.0" if node == 1 else release) for node in (1, 2, 3)
        },
    )
    assert len(examine(facts, ignored=CHECKS.keys() - {"broker-settings"})) == count


def test_a_setting_that_only_one_file_has_is_removed_there() -> None:
    unset = {"log.retention.ms": Setting("")}
    settings = {1: {"log.retention.ms": Setting("1000", "file")}, 2: unset, 3: unset}
    (finding,) = examine(changed(broker_settings=settings))
    (fix,) = finding.fixes
    assert fix.command == "raftlog start -c FILE"
    assert "remove log.retention.ms" in fix.when


def test_a_burst_of_producer_ids_is_only_a_note() -> None:
    facts = changed(health={1: HealthReport(id_takers=(IdTaker("raftlog-cli", "10.0.0.7", 100),))})
    assert examine(facts) == []
    (note,) = producer_id_notes(facts)
    assert note.startswith("client raftlog-cli on 10.0.0.7 has taken 100 producer ids")
    assert "enable.idempotence" not in note, "raftlog's own producer ignores that property"


def test_problems_come_before_warnings_and_checks_can_be_ignored() -> None:
    facts = changed(clocks=[Clock("controller 1", 60_000)], quorum=Quorum(-1, ()))
    assert [(finding.check, finding.level) for finding in examine(facts)] == [
        ("voters", Level.PROBLEM),
        ("clocks", Level.WARNING),
    ]
    assert [finding.check for finding in examine(facts, ignored=["voters"])] == ["clocks"]


def test_what_is_unknown_costs_only_its_checks() -> None:
    facts = changed(
        quorum=None,
        directories=None,
        clocks=[Clock("controller 1", 60_000)],
        unknown={"quorum": "not allowed", "directories": "gone"},
    )
    assert [finding.check for finding in examine(facts)] == ["clocks"]
    assert left_out(facts) == {
        "voters": "not allowed",
        "voter-count": "not allowed",
        "missing-logs": "gone",
        "log-dirs": "gone",
        "disk-space": "gone",
    }
    assert left_out(facts, ignored=["voters", "voter-count"]) == {
        "missing-logs": "gone",
        "log-dirs": "gone",
        "disk-space": "gone",
    }


@pytest.mark.parametrize(
    ("levels", "is_complete", "status"),
    [
        pytest.param([], True, 0, id="healthy"),
        pytest.param([], False, 4, id="incomplete"),
        pytest.param([Level.WARNING], True, 4, id="warning"),
        pytest.param([Level.WARNING, Level.PROBLEM], True, 1, id="warning-and-problem"),
        pytest.param([Level.PROBLEM], False, 1, id="incomplete-with-problem"),
    ],
)
def test_exit_status(levels: list[Level], is_complete: bool, status: int) -> None:
    assert exit_status(levels, is_complete=is_complete) == status


@pytest.mark.parametrize(
    ("free", "growths", "seconds"),
    [
        pytest.param(100, [], float("inf"), id="no-logs"),
        pytest.param(100, [Growth(1, 0)], float("inf"), id="no-growth"),
        pytest.param(100, [Growth(1, 10)], 10, id="steady-growth"),
        # Retention begins to delete after 5 s, when 50 bytes are left.
        pytest.param(100, [Growth(1, 10, 5)], float("inf"), id="retention-begins-in-time"),
        pytest.param(100, [Growth(1, 10, 5), Growth(1, 10, 20)], 5, id="full-before-retention"),
        # 80 bytes in the first 4 s, the others at half the pace.
        pytest.param(100, [Growth(1, 10, 4), Growth(1, 10, 20)], 6, id="growth-slows-down"),
        pytest.param(0, [Growth(1, 10)], 0, id="already-full"),
    ],
)
def test_when_a_disk_is_full(free: int, growths: list[Growth], seconds: float) -> None:
    assert seconds_until_full(free, growths) == seconds


def test_lists_of_names() -> None:
    assert [listed("abcdefgh"[:count]) for count in (0, 1, 2, 4, 5)] == [
        "",
        "a",
        "a and b",
        "a, b, c and d",
        "a, b, c and 2 more",
    ]
    assert (listed([1], "broker"), listed([1, 2], "broker")) == ("broker 1", "brokers 1 and 2")


def test_the_clock_of_the_active_controller_is_that_of_its_own_entry() -> None:
    def voter(node_id: int, fetched_ms: int, caught_up_ms: int) -> Any:
        return SimpleNamespace(
            replica_id=node_id,
            last_fetch_timestamp=fetched_ms,
            last_caught_up_timestamp=caught_up_ms,
        )

    answer = SimpleNamespace(
        leader_id=2,
        current_voters=(voter(1, 9000, 4000), voter(2, 10_000, 10_000), voter(3, -1, -1)),
    )
    quorum = Quorum(2, (Voter(1, 1000, 6000), Voter(2, 0, 0), Voter(3, None, None)))
    for asked_ms, answered_ms, ahead_ms in (
        (9990, 10_010, 0),
        (4000, 5000, 5000),
        (15_000, 16_000, -5000),
    ):
        assert read_quorum(answer, asked_ms=asked_ms, answered_ms=answered_ms) == (quorum, ahead_ms)
    old = SimpleNamespace(leader_id=2, current_voters=(SimpleNamespace(replica_id=2),))
    assert read_quorum(old, asked_ms=0, answered_ms=1) == (Quorum(2, (Voter(2),)), None)


def test_a_lost_broker_is_replaced_by_a_new_one_if_the_others_are_too_few() -> None:
    def fixes(*nodes: int, voters: tuple[int, ...] = (1,)) -> list[str]:
        facts = changed(
            brokers=brokers(*nodes, down=(3,)), quorum=Quorum(1, tuple(map(Voter, voters)))
        )
        (down,) = (finding for finding in examine(facts) if finding.check == "brokers")
        return [fix.command for fix in down.fixes]

    assert fixes(1, 2, 3) == ["raftlog start -c FILE", "raftlog cluster replace 3 --dir DIR"]
    assert fixes(1, 2, 3, 4) == ["raftlog start -c FILE", "raftlog cluster replace 3"]
    assert fixes(1, 2, 3, 4, voters=(1, 2, 3))[1] == "raftlog cluster replace 3 --dir DIR", (
        "the others can't take its vote"
    )


def test_a_missing_majority_comes_first_and_gets_no_other_advice() -> None:
    silent = brokers(1, 2, silence="connection refused") | brokers(3)
    strayed = [partition(f"orders-{number}", (1, 2, 3), leader=3) for number in range(6)]
    found = [
        finding
        for finding in examine(Facts(brokers=silent, partitions=strayed, quorum=Quorum(-1, ())))
    ]
    assert [finding.text for finding in found] == [
        "there is no active controller",
        *(
            f"broker {node} (10.0.0.1:909{node}) is down, or can't be reached: connection refused"
            for node in (1, 2)
        ),
    ]
    assert [fix.command for fix in found[0].fixes] == [
        "raftlog start -c FILE",
        "raftlog quorum recover DIR",
    ]


def test_a_failed_disk_comes_before_the_replicas_that_lag_because_of_it() -> None:
    failed = Directory(2, "10.0.0.1", "/disks/b", "kafka storage error")
    found = examine(
        Facts(
            brokers=brokers(1, 2, 3),
            partitions=[partition("orders-0", (1, 2, 3), isr=(1, 3))],
            directories=[failed],
        )
    )
    assert [finding.check for finding in found] == [
        "log-dirs",
        "under-replicated",
    ]
    assert "full" in found[0].meaning


@pytest.mark.parametrize(("automatic", "checks"), [("true", []), ("false", ["leadership"])])
def test_leaders_that_return_by_themselves_are_no_finding(
    automatic: str, checks: list[str]
) -> None:
    facts = dataclasses.replace(
        HEALTHY,
        partitions=[partition("orders-0", (1, 2, 3), leader=2)],
        broker_settings={1: {"auto.leader.rebalance.enable": Setting(automatic)}},
    )
    assert [finding.check for finding in examine(facts)] == checks
