"""`raftlog cluster log-dirs`: the replicas in the brokers' log directories, and their sizes."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from operator import itemgetter
from typing import Annotated, Any

import typer

from raftlog.base.text.display import iso_time, size_text
from raftlog.clients.admin.cluster import ClusterAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.log_dirs import LogDirectory
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from ...command import CommandSession, command
from ...completion import complete_broker
from ...exits import EXIT_FAILED
from ...options import PartitionsOption
from ...terminal.output import print_error, print_json, print_rows
from .command import app


@command(app, "log-dirs")
def log_dirs(
    session: CommandSession,
    node_ids: Annotated[
        list[int] | None,
        typer.Option(
            "--broker",
            min=0,
            help="Only this broker. Can be repeated.",
            autocompletion=complete_broker,
        ),
    ] = None,
    topics: PartitionsOption = None,
    replicas: Annotated[
        bool,
        typer.Option("--replicas", "-r", help="Show each replica with its lag, the largest first."),
    ] = False,
) -> int:
    """Show the log directories of brokers: size, free space, and when the last scrub ended."""
    failed: dict[int, ClientError] = {}
    with Brokers(session) as brokers:
        admin = connect(ClusterAdmin, brokers)
        found = admin.describe_log_dirs(
            node_ids or None, partitions=topics or None, on_error=failed.__setitem__
        )
        scrubbed = scrub_times(brokers, found)
    rows: list[dict[str, Any]] = [
        directory_row(each) | {"scrubbed_ms": scrubbed.get((each.broker, each.directory))}
        for answer in found.values()
        for each in answer
    ]
    failures = [{"broker": node_id, "error": str(error)} for node_id, error in failed.items()]
    if session.as_json:
        print_json({"directories": rows, "failed": failures})
    elif replicas:
        columns = ["broker", "topic", "partition", "size", "lag", "future", "directory"]
        shown = [
            item | {"broker": row["broker"], "directory": row["directory"]}
            for row in rows
            for item in row["replicas"]
        ]
        shown.sort(key=itemgetter("size_bytes"), reverse=True)
        print_rows(columns, [item | {"size": size_text(item["size_bytes"])} for item in shown])
    else:
        print_rows(
            ["broker", "directory", "replicas", "size", "free", "error", "scrubbed"],
            [summary_row(row) for row in rows],
        )
    for failure in failures:
        print_error(f"broker {failure['broker']}: {failure['error']}")
    return EXIT_FAILED if failures or any(row["error"] for row in rows) else 0


def scrub_times(brokers: Brokers, node_ids: Iterable[int]) -> dict[tuple[int, str], int]:
    """Return when each directory was last scrubbed, by broker and path.

    A directory is left out if it was never scrubbed, or if its broker does not report scrubs.
    """
    from raftlog.clients.admin.queries.scrubs import required_report

    times: dict[tuple[int, str], int] = {}
    for node_id in node_ids:
        with suppress(ClientError):
            disks = required_report(brokers, node_id).disks
            times |= {
                (node_id, disk.path): disk.checked_ms for disk in disks if disk.checked_ms >= 0
            }
    return times


def directory_row(found: LogDirectory) -> dict[str, Any]:
    return {
        "broker": found.broker,
        "directory": found.directory,
        "error": found.error,
        "cordoned": found.is_cordoned,
        "total_bytes": found.total_bytes,
        "free_bytes": found.free_bytes,
        "size_bytes": found.size_bytes,
        "replicas": [
            {
                "topic": each.topic,
                "partition": each.partition,
                "size_bytes": each.size_bytes,
                "lag": each.lag,
                "future": each.is_future,
            }
            for each in found.replicas
        ],
    }


def summary_row(row: dict[str, Any]) -> dict[str, Any]:
    free = row["free_bytes"]
    scrubbed = None if row["scrubbed_ms"] is None else iso_time(row["scrubbed_ms"])
    return row | {
        "scrubbed": scrubbed,
        "replicas": len(row["replicas"]),
        "size": size_text(row["size_bytes"]),
        "free": None if free is None else size_text(free),
    }
