"""`raftlog apply`: make a cluster's topics, users, rights and quotas equal to a file."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from raftlog.base.text.display import counted
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.ops.apply.cluster_state import read_definition
from raftlog.ops.apply.file_parser import read_file
from raftlog.ops.apply.file_writer import file_text
from raftlog.ops.apply.run import Applied, carry_out, make_plan

from ..command import CommandSession, command
from ..exits import EXIT_DRIFT, EXIT_OK
from ..options import YesOption
from ..terminal.output import (
    confirm,
    offer_to_stop,
    print_json,
    print_remark,
    print_text,
    print_warning,
)


def register(app: typer.Typer) -> None:
    command(
        app,
        "apply",
        "apply cluster.toml",
        "apply cluster.toml --check",
        "apply --export",
    )(apply)


def apply(
    session: CommandSession,
    file: Annotated[
        Path | None,
        typer.Argument(metavar="[FILE]", help="A TOML file. See `raftlog docs apply`."),
    ] = None,
    check: Annotated[
        bool,
        typer.Option("--check", help="Only show what differs. If anything does, exit with 5."),
    ] = False,
    export: Annotated[
        bool, typer.Option("--export", help="Print the file for the cluster as it is now.")
    ] = False,
    logins: Annotated[
        Path | None,
        typer.Option(
            "--logins",
            metavar="DIR",
            help="Write the client files of new users here. Default: beside your profiles.",
        ),
    ] = None,
    yes: YesOption = False,
) -> int:
    """Give a cluster the topics, users, rights and quotas of a file.

    It checks the whole file, shows what differs, and makes those changes. It never deletes a topic
    or a user, and never changes a password. Without a terminal, a change that makes records
    deletable, moves keys or removes a right needs --yes.
    """
    if export:
        if file is not None or check or logins is not None:
            raise InvalidArgument("--export takes no FILE, --check or --logins; it prints the file")
        return _export(session)
    if file is None:
        raise InvalidArgument("name the FILE to apply; --export prints one for this cluster")

    wanted = read_file(file)
    with Brokers(session) as brokers:
        plan = make_plan(brokers, wanted, logins=logins, only_compares=check)
        result = plan.result
        if not check:
            plan.check_possible()
        _show(result, as_json=session.as_json)
        if not check:
            _ask(result, yes=yes)
            result = carry_out(brokers, plan)

    if session.as_json:
        logins_by_user = {user: str(path) for user, path in result.logins.items()}
        print_json(asdict(result) | {"logins": logins_by_user, "applied": not check})
    elif not result.differs:
        print_text(f"the cluster is as {file} says")
    elif check:
        count = len(result.changes) + len(result.refusals)
        print_text(f"{counted(count, 'difference')}; nothing was changed")
    else:
        print_text(f"made {counted(len(result.changes), 'change')}")
    for line in () if session.as_json else result.login_lines():
        print_text(line)
    return EXIT_DRIFT if check and result.differs else EXIT_OK


def _export(session: CommandSession) -> int:
    with Brokers(session) as brokers:
        text = file_text(read_definition(brokers))
    if session.as_json:
        print_json({"file": text})
    else:
        for line in text.splitlines():
            print_text(line)
    return EXIT_OK


def _show(result: Applied, *, as_json: bool) -> None:
    """With --json, a person who is asked still sees the changes, on standard error."""
    for change in result.changes:
        (print_warning if as_json else print_text)(str(change))
    for note in result.notes:
        print_remark(note)
    for text in (*result.refusals, *result.risks):
        for line in text.split("\n"):
            print_warning(line)


def _ask(result: Applied, *, yes: bool) -> None:
    if result.changes:
        question = f"Make {counted(len(result.changes), 'change')}?"
        (confirm if result.risks else offer_to_stop)(question, yes=yes)
