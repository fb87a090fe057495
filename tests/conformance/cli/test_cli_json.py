"""The JSON output of all commands. Scripts rely on its keys."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
from command_line import CommandLine, produce, unique
from raftlog_cli.main import make_app

from tests.json_fields import FIELDS, compare, fields

# The arguments of each command, and the keys of its JSON. {t} is a topic, {g} a group, {f} a new
# file.
CONTRACT: dict[str, tuple[str, set[str]]] = {
    "produce": (
        "produce {t} --file {records}",
        {"sent", "acknowledged", "failed", "seconds", "error"},
    ),
    "consume": ("consume {t} -n 1", {"topic", "partition", "offset", "timestamp", "key", "value"}),
    "apply": ("apply --export", {"file"}),
    "offsets": ("offsets {t}", {"offsets", "failed"}),
    "quorum init": (
        "quorum init --node-id 1 --voters 1@127.0.0.1:1 --dir {f}",
        {"cluster_id", "node_id", "config", "data"},
    ),
    "service": ("service {f}", {"unit"}),
    "quorum status": ("quorum status", {"leader", "epoch", "high_watermark", "replicas"}),
    "quorum add-voter": ("quorum add-voter 1", {"voters"}),
    "quorum remove-voter": ("quorum remove-voter 99", {"voters"}),
    "topics create": ("topics create {t}-new", {"created", "failed"}),
    "topics list": (
        "topics list",
        {"topic", "partitions", "replicas", "under_replicated", "leaderless"},
    ),
    "topics describe": (
        "topics describe {t}",
        {
            "topic",
            "topic_id",
            "internal",
            "replicas",
            "under_replicated",
            "leaderless",
            "configs",
            "retention_ms",
            "retention_bytes",
            "compacted",
            "partitions",
        },
    ),
    "topics alter": (
        "topics alter {t} -c retention.ms=3600000 --yes",
        {"altered", "failed", "changes", "validate_only"},
    ),
    "topics add-partitions": (
        "topics add-partitions {t} --to 3",
        {"altered", "failed", "partitions", "validate_only"},
    ),
    "topics delete-records": ("topics delete-records {t} --all -y", {"deleted", "failed"}),
    "topics elect-leaders": ("topics elect-leaders {t}", {"elected", "unchanged", "failed"}),
    "topics reassign": (
        "topics reassign {t} -r 2 --execute --watch",
        {"partitions", "moving", "throttle_removed", "failed"},
    ),
    "groups list": ("groups list", {"group", "state", "lag", "type", "protocol", "coordinator"}),
    "groups describe": (
        "groups describe {g}",
        {
            "group",
            "state",
            "type",
            "assignor",
            "coordinator",
            "epoch",
            "assignment_epoch",
            "members",
            "lag",
            "lag_max",
            "partitions_without_lag",
            "partitions",
        },
    ),
    "groups reset-offsets": (
        "groups reset-offsets {g} --to-latest",
        {"group", "dry_run", "offsets", "failed"},
    ),
    "groups delete-offsets": (
        "groups delete-offsets {g} -t {t}:0 -y",
        {"group", "deleted", "failed"},
    ),
    "groups remove-members": ("groups remove-members {g} --all", {"group", "removed", "failed"}),
    "groups delete": ("groups delete {g} -y", {"deleted", "failed"}),
    "configs get": ("configs get topic {t} --all", {"resource", "configs"}),
    "configs set": (
        "configs set topic {t} retention.ms=7200000 --yes",
        {"altered", "failed", "changes", "validate_only"},
    ),
    "configs unset": (
        "configs unset topic {t} retention.ms --yes",
        {"altered", "failed", "changes", "validate_only"},
    ),
    "configs list": ("configs list topic", {"type", "name"}),
    "quotas set": ("quotas set producer_byte_rate=1000000000 --user nobody", {"set", "failed"}),
    "quotas list": ("quotas list --user nobody", {"user", "client_id", "ip", "quota", "value"}),
    "quotas unset": ("quotas unset producer_byte_rate --user nobody", {"unset", "failed"}),
    "cluster describe": (
        "cluster describe",
        {
            "cluster",
            "controller",
            "topics",
            "partitions",
            "under_replicated",
            "leaderless",
            "brokers",
            "failed_directories",
        },
    ),
    "cluster brokers": ("cluster brokers", {"broker", "address", "rack", "state"}),
    "cluster apis": ("cluster apis --broker 1", {"key", "api", "lowest", "highest"}),
    "cluster history": (
        "cluster history",
        {
            *("offset", "time_ms", "kind", "node", "term", "topic", "partition", "group"),
            *("leader", "leader_epoch", "isr", "replicas", "cause", "names"),
            *("flush_ms", "reason", "changes", "user", "address", "client_id", "request"),
            *("former_leader", "former_isr", "former_replicas"),
        },
    ),
    "cluster features describe": ("cluster features", {"feature", "level", "lowest", "highest"}),
    "cluster features upgrade": (
        "cluster features upgrade -f group.version=1",
        {"updated", "failed", "validate_only"},
    ),
    "cluster features downgrade": (
        "cluster features downgrade -f group.version=0 --validate-only",
        {"updated", "failed", "validate_only"},
    ),
    "cluster log-dirs": ("cluster log-dirs -t {t}", {"directories", "failed"}),
    "cluster rebalance": ("cluster rebalance --dry-run", {"state", "moves", "ongoing", "brokers"}),
    "cluster move-replicas": (
        "cluster move-replicas --broker 1 --to {d} {t}",
        {"moving", "failed"},
    ),
    "chaos list": (
        "chaos list",
        {"name", "title", "about", "limit_s", "needs_namespaces", "needs_program"},
    ),
    "topics delete": ("topics delete {t} {t}-new -y", {"deleted", "failed"}),
}
ELSEWHERE = {
    "up": "runs until it is stopped: test_cli_up.py reads its events",
    "groups skip-record": "needs an ordered worker: test_ordered.py",
    "start": "is one node, whose output is its log",
    **dict.fromkeys(
        ("groups retry-dead-letters", "groups dismiss-dead-letters"),
        "need dead letters: test_dead_letter_retries.py",
    ),
    **dict.fromkeys(
        ("profile add", "profile use", "profile list", "profile remove"),
        "need no cluster: test_cli_profiles.py",
    ),
    **dict.fromkeys(
        ("console", "registry"),
        "run until they are stopped: test_console.py and test_cli_registry.py",
    ),
    **dict.fromkeys(("status", "down"), "show and stop a cluster of `up`: test_cli_background.py"),
    **dict.fromkeys(
        ("acls list", "acls allow", "acls deny", "acls remove"),
        "need an authorizer: test_cli_security.py",
    ),
    **dict.fromkeys(
        ("users set", "users list", "users delete"),
        "write client properties with a password: test_cli_secure.py",
    ),
    **dict.fromkeys(
        ("tokens create", "tokens list", "tokens renew", "tokens delete"),
        "need a login: test_cli_secure.py",
    ),
    **dict.fromkeys(
        (
            "transactions list",
            "transactions describe",
            "transactions find-hanging",
            "transactions abort",
        ),
        "need open transactions: test_cli_transactions.py",
    ),
    "doctor": "has an exit status for what it finds: test_cli_doctor_clusters.py",
    **dict.fromkeys(
        ("cluster scrub", "topics accept-loss"), "need damaged files: test_damage_commands.py"
    ),
    "cluster unregister": "needs a broker that is down: test_cli_cluster.py",
    **dict.fromkeys(
        ("cluster add", "cluster decommission", "cluster replace"),
        "need another node: test_cli_growth.py",
    ),
    **dict.fromkeys(
        ("migrate to-kafka", "migrate from-kafka"), "examine a stopped node: test_migration.py"
    ),
    "quorum recover": "needs a lost quorum: test_cli_recovery.py",
    "certificates issue": "needs the files of a secure node: test_own_certificate.py",
    "disk accept": "needs a lost disk: test_lost_disks.py",
    "disk free": "needs a stopped node: test_cli_full_disk.py",
    "log dump": "reads files, and its lines differ by what is in them: test_dump.py",
    "cluster archive": "needs an archive: archive/test_archive_commands.py",
    "restore": "needs an archive: archive/test_restore.py",
    **dict.fromkeys(
        ("log restore", "log discard"), "need records that were set aside: test_cli_restore.py"
    ),
    "chaos run": "takes minutes: tests/ops/chaos",
    "chaos check": "test_chaos_commands.py",
    "chaos client": "is a process of `chaos run`",
    "chaos format": "is a text for people",
    "metrics dashboard": "is JSON for Grafana: test_prometheus.py",
    **dict.fromkeys(("jobs list", "jobs run", "jobs check", "jobs remove"), "tests/pipelines/jobs"),
    **dict.fromkeys(("jobs reload", "jobs refill"), "tests/pipelines/jobs"),
    "jobs dismiss-bad-records": "it needs bad records: test_open_bad_records.py",
    **dict.fromkeys(
        ("jobs pause", "jobs resume", "jobs restart"), "tests/pipelines/jobs/test_requests.py"
    ),
    "jobs describe": "test_console_pipeline.py",
    "cluster can-stop": "its status depends on the other tests' topics: test_can_stop.py",
    "mirror": "it needs two clusters: tests/pipelines/jobs/mirror",
    **dict.fromkeys(
        ("capture", "jobs snapshot", "jobs verify"), "they need PostgreSQL: tests/pipelines/jobs"
    ),
    "http": "serves until it is stopped: tests/pipelines/jobs/http/senders",
    "metrics jobs": "serves until it is stopped: test_watching_jobs.py",
    "sink": "it needs a table: tests/pipelines/jobs/sink",
    "sql": "its fields are the columns of the query: tests/pipelines/tables",
    "docs": "are texts for people",
}
WITHOUT_JSON = {"docs", "start", "metrics dashboard", "chaos client", "chaos format"}


def commands(command: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, Any]]:
    """Each command with its full name."""
    if not hasattr(command, "commands"):
        yield " ".join(path), command
        return
    for name, part in command.commands.items():
        yield from commands(part, (*path, name))


ALL = dict(commands(typer.main.get_command(make_app())))


def test_every_command_is_listed_here() -> None:
    assert ALL.keys() == CONTRACT.keys() | ELSEWHERE.keys()


@pytest.mark.parametrize("name", sorted(ALL.keys() - WITHOUT_JSON))
def test_every_command_has_json_output_and_help(name: str) -> None:
    assert "--json" in {option for parameter in ALL[name].params for option in parameter.opts}
    assert ALL[name].help
    undocumented = [
        parameter.name
        for parameter in ALL[name].params
        if parameter.param_type_name == "option" and not parameter.help
    ]
    assert undocumented == []


def test_the_keys_of_json_output(cli: CommandLine, tmp_path: Path) -> None:
    topic = unique("json")
    group = unique("json")
    cli("topics", "create", "--if-not-exists", topic, "-p", "2", "-r", "1")
    produce(cli.cluster, topic, {0: 2})
    cli("groups", "reset-offsets", group, "-t", topic, "--to-earliest", "--execute")
    (tmp_path / "records").write_text("one\n")
    directory = cli.json("cluster", "log-dirs", "--broker", "1")["directories"][0]["directory"]
    found = set()
    for name, (line, keys) in CONTRACT.items():
        arguments = line.format(
            t=topic, g=group, f=tmp_path / "new", records=tmp_path / "records", d=directory
        ).split()
        documents = [json.loads(each) for each in cli("--json", *arguments).splitlines()]
        assert documents, name
        for document in documents:
            items = document if isinstance(document, list) else [document]
            assert {frozenset(item) for item in items} <= {frozenset(keys)}, name
            found |= {field for item in items for field in fields(item, name)}
    assert compare(CONTRACT, found)[0] == set()
    assert {
        field.partition(".")[0] for field in FIELDS.read_text(encoding="utf-8").splitlines()
    } <= CONTRACT.keys() | {
        "cluster scrub",
        "topics accept-loss",
        "cluster archive",
        "disk free",
        "doctor",
        "down",
        "restore",
    }


def test_failures_print_only_json_on_standard_output(cli: CommandLine) -> None:
    assert cli("--json", "topics", "describe", "nowhere", status=1) == ""
    assert cli("--json", "groups", "describe", "nobody", status=1) == ""
    assert cli.json("topics", "delete", "nowhere", status=1) == {
        "deleted": [],
        "failed": [{"topic": "nowhere", "error": "no such topic"}],
    }
