"""PURE. Names the archive before each fix that gives data up. It may be the better copy."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from raftlog.text.shell import shell_command, with_options

from ..facts import Facts
from ..findings import Finding, Fix

GIVING_UP: Final = (
    "raftlog disk accept ",
    "raftlog quorum recover ",
    "raftlog topics accept-loss ",
    "raftlog topics elect-leaders --unclean ",
)
WHEN: Final = "before you give up what no other node has: shows what the archive can bring back"


def with_archive_first(facts: Facts, finding: Finding) -> Finding:
    url = _archive_url(facts)
    places = (place for place, fix in enumerate(finding.fixes) if fix.command.startswith(GIVING_UP))
    place = next(places, None)
    if not url or place is None:
        return finding
    restore = Fix(shell_command("raftlog", "restore", *with_options([url], "--dry-run")), WHEN)
    return replace(finding, fixes=(*finding.fixes[:place], restore, *finding.fixes[place:]))


def _archive_url(facts: Facts) -> str:
    reports = (report for report in (facts.archives or {}).values() if report is not None)
    return next((report.url for report in reports), facts.stored_archive_url)
