"""`raftlog status`: the cluster that `raftlog up` runs on this machine."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

import typer

from raftlog.base.text.shell import shell_command
from raftlog.base.version import VERSION
from raftlog.clients.admin.evidence import READY
from raftlog.clients.connection.session import Session
from raftlog.ops.local.files.machine_files import check_not_machine
from raftlog.ops.local.up.running import (
    DIRECTORY_DEFAULT,
    can_start,
    lack_of_room,
    not_running_text,
    process_of,
)
from raftlog.ops.local.up.status import ClusterStatus, admin_config, cluster_status

from ...command import CommandSession, command
from ...common_options import CLUSTER_CHOICE
from ...exits import EXIT_FAILED, EXIT_OK
from ...terminal.output import print_json, print_rows, print_text, print_warning
from .options import DirectoryOption
from .up_view import summary_line


def register(app: typer.Typer) -> None:
    command(app, "status", "status", is_local=True, unused=CLUSTER_CHOICE)(status)


def status(session: CommandSession, directory: DirectoryOption = DIRECTORY_DEFAULT) -> int:
    """Show the cluster of `raftlog up` in a directory: its nodes, its jobs and their problems.

    The exit status is 1 if the cluster is not ready, or if a job of its jobs.toml can't start.
    """
    from .status_jobs import jobs_view  # `raftlog up` does not need the doctor.

    up = shell_command(
        "raftlog", "up", *([] if directory == DIRECTORY_DEFAULT else ["--dir", str(directory)])
    )
    directory = directory.absolute()
    check_not_machine(directory)
    if not session.as_json and process_of(directory) is None:
        print_text(
            not_running_text(directory) + (f"; `{up}` starts it" if can_start(directory) else "")
        )
        print_text(
            "For a cluster that runs in another way, as with `raftlog start`, "
            "use `raftlog cluster describe` or `raftlog doctor`."
        )
        return EXIT_FAILED
    found = cluster_status(directory)
    rows = [asdict(node) for node in found.nodes]
    problem = None if found.evidence is None else found.evidence.problem
    view = found.view
    warning = None if view is None else view.archive_warning
    if found.state == READY:
        config = admin_config(directory)
        own = Session(found.bootstrap_servers, timeout_s=session.timeout_s, config=config)
        jobs = jobs_view(directory, own)
    else:
        jobs = jobs_view(directory, None)
        warning = lack_of_room(directory) or warning
    if warning is None and found.other_release is not None:
        warning = (
            f"the cluster runs {found.other_release}, but {VERSION} is installed, so it may not be "
            f"able to restart a node; stop it, and start it again with `{up}`"
        )
    if session.as_json:
        about = {
            "state": found.state,
            "condition": found.condition,
            "problem": problem,
            "directory": str(directory),
            "process": found.process,
            "bootstrap_servers": found.bootstrap_servers,
        }
        current = view if view is not None and view.evidence.has_quorum else None
        partitions = {
            "under_replicated": current and current.under_replicated,
            "without_leader": current and current.leaderless,
        }
        warnings = {} if warning is None else {"warning": warning}
        cluster = {**about, "services": found.services, "nodes": rows, **partitions, **warnings}
        print_json(cluster | jobs.document())
    else:
        print_text(
            f"{found.condition} in {directory} (process {found.process}); bootstrap servers: "
            f"{found.bootstrap_servers}"
        )
        for name, address in found.services.items():
            print_text(f"{name}: {address}")
        print_text()
        print_rows(
            ["node", "address", "state", "quorum", "leads", "in_sync", "code"],
            _rows_for_people(found),
        )
        print_text()
        if view is not None or problem is None:
            print_text(summary_line(view))
        if problem is not None:
            print_text(problem)
        jobs.show()
        if warning is not None:
            print_warning(f"warning: {warning}")
    return EXIT_OK if found.state == READY and jobs.can_all_start else EXIT_FAILED


def _rows_for_people(found: ClusterStatus) -> list[dict[str, Any]]:
    rows = [asdict(node) for node in found.nodes]
    if found.evidence is not None:
        for row in rows:
            row["state"] = found.evidence.describe(row["node"])
            if not found.evidence.vouches_for(row["node"]):
                row |= {"leads": None, "in_sync": None}
    return rows
