"""`raftlog doctor`: report the problems of a cluster or a data directory, and their fixes."""

from __future__ import annotations

import sys
import textwrap
from collections import Counter
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from raftlog.base.text.display import counted
from raftlog.base.text.pasting import is_to_paste, lines_of
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.ops.doctor.diagnosis import check_names, diagnose_cluster, diagnose_directory
from raftlog.ops.doctor.findings import Diagnosis, Finding, Level

from ..command import CommandSession, command
from ..exits import EXIT_FAILED, EXIT_OK, EXIT_WARNINGS
from ..moves import showing_progress
from ..terminal.output import print_json, print_text, terminal_width

WIDTH_MAX: Final = 120
INDENT: Final = "  "


def register(app: typer.Typer) -> None:
    command(
        app,
        "doctor",
        "doctor",
        "doctor /srv/raftlog",
        "doctor /srv/raftlog --scrub",
        "doctor --ignore single-replicas --json",
    )(doctor)


def doctor(
    session: CommandSession,
    directory: Annotated[
        Path | None,
        typer.Argument(
            metavar="DIR",
            help=(
                "Examine the files of the node in this directory, not a cluster. "
                "The node may be running."
            ),
        ),
    ] = None,
    ignored: Annotated[
        list[str] | None,
        typer.Option(
            "--ignore", metavar="CHECK", help="Leave out a check, by its name. Can be repeated."
        ),
    ] = None,
    scrub: Annotated[
        bool,
        typer.Option("--scrub", help="Check all segments in DIR. Default: up to 256 MiB of them."),
    ] = False,
) -> int:
    """Say what is wrong with a cluster or soon will be, what it means, and which command fixes it.

    The command changes nothing. The exit status is 0 if nothing was found, 1 if there are problems,
    and 4 if there are only warnings, or if checks could not be made.
    """
    ignore = check_names(ignored or (), "--ignore")
    if directory is not None:
        with showing_progress(session) as progress:
            found = diagnose_directory(
                directory, ignore=ignore, scrub=scrub, progress=progress if scrub else None
            )
    elif scrub:
        raise InvalidArgument("--scrub needs DIR; `raftlog cluster scrub` checks a running cluster")
    else:
        found = diagnose_cluster(session, ignore=ignore)

    if session.as_json:
        skipped = [{"check": each.check, "reason": each.reason} for each in found.skipped]
        notes = {"notes": list(found.notes)} if found.notes else {}
        print_json({"findings": list(map(finding_row, found)), "skipped": skipped, **notes})
    else:
        for finding in found:
            show(finding)
        for note in found.notes:
            if note not in found.routine_notes:
                print_text(note)

        print_text(summary_of(found))
        for reason in dict.fromkeys(each.reason for each in found.skipped):
            checks = [each.check for each in found.skipped if each.reason == reason]
            print_text(f"not checked: {', '.join(checks)} ({reason})")
    return exit_status([finding.level for finding in found], is_complete=not found.skipped)


def summary_of(found: Diagnosis) -> str:
    if levels := Counter(finding.level for finding in found):
        return ", ".join(counted(levels[level], level) for level in Level if levels[level])
    if found.unknown_subjects:
        stages = counted(len(found.unknown_subjects), "stage")
        return f"no problem was found, but the state of {stages} is unknown"
    return "nothing is wrong"


def exit_status(levels: list[Level], *, is_complete: bool) -> int:
    if Level.PROBLEM in levels:
        return EXIT_FAILED
    return EXIT_OK if is_complete and not levels else EXIT_WARNINGS


def finding_row(finding: Finding) -> dict[str, Any]:
    return {
        "check": finding.check,
        "level": finding.level.value,
        "finding": finding.text,
        "meaning": finding.meaning,
        "cures": [{"command": fix.command, "when": fix.when} for fix in finding.fixes],
        "subjects": list(finding.subjects),
        "code": finding.code,
        "figures": dict(finding.figures),
        "since_ms": finding.since_ms,
    }


def show(finding: Finding) -> None:
    """Print a finding, its meaning and its fixes, and an empty line."""
    for text, indent in ((str(finding), ""), (finding.meaning, INDENT)):
        for line in lines_of(text):
            print_text(line if is_to_paste(line) else wrapped(line, indent))
    for fix in finding.fixes:
        print_text(f"{INDENT}$ {fix.command}" + (f"   # {fix.when}" if fix.when else ""))
    print_text()


def wrapped(text: str, indent: str) -> str:
    """Return the text in lines that fit on the terminal.

    In a pipe or file it stays on one line, so that `grep` finds it.
    """
    if not sys.stdout.isatty():
        return indent + text
    width = min(terminal_width(), WIDTH_MAX)
    return textwrap.fill(
        text,
        width,
        initial_indent=indent,
        subsequent_indent=INDENT,
        break_long_words=False,
        break_on_hyphens=False,
    )
