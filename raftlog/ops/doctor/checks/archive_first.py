"""PURE. Suggests a restore before any fix that gives up data, because the archive may have it."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raftlog.base.text.shell import shell_command, with_options

from ..facts import Facts
from ..findings import Finding, Fix

GIVING_UP: Final = (
    "raftlog disk accept ",
    "raftlog quorum recover ",
    "raftlog topics accept-loss ",
    "raftlog topics elect-leaders --unclean ",
)
RESTORE: Final = "raftlog restore "
WHEN: Final = "before you give up what no other node has: shows what the archive can bring back"


def with_archive_first(facts: Facts, finding: Finding) -> Finding:
    """Insert `raftlog restore --dry-run` before the first fix that gives up data."""
    url = _archive_url(facts)
    if any(fix.command.startswith(RESTORE) for fix in finding.fixes):
        return finding
    places = (place for place, fix in enumerate(finding.fixes) if fix.command.startswith(GIVING_UP))
    place = next(places, None)
    if not url or place is None:
        return finding
    restore = Fix(shell_command("raftlog", "restore", *with_options([url], "--dry-run")), WHEN)
    return replace(finding, fixes=(*finding.fixes[:place], restore, *finding.fixes[place:]))


def rescue_fix(facts: Facts, topic: str) -> Fix | None:
    """Return the command that saves a topic's archived records, or None without an archive."""
    url = _archive_url(facts)
    if not url:
        return None
    options = ("--read-only", "--download", f"--topic={topic}", "--dir", "rescue")
    return Fix(
        shell_command("raftlog", "restore", *with_options([url], *options)),
        (
            "first: makes a second cluster with the archive's records, "
            "from which you can copy them back"
        ),
    )


def _archive_url(facts: Facts) -> str:
    reports = (report for report in (facts.archives or {}).values() if report is not None)
    return next((report.url for report in reports), facts.stored_archive_url)
