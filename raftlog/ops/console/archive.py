"""What the pages show of the archive: the backup's age, and where tiered records are stored."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from raftlog.base.text.display import duration_text
from raftlog.clients.admin.queries.archive import (
    Placement,
    archive_reports,
    placements_of,
    tiered_among,
)
from raftlog.clients.connection.brokers import Brokers

FRESH_S: Final = 5.0


class Backup(NamedTuple):
    """The state of the cluster's backup.

    A restore would lose at most the last `age_ms`, which is None if that is unknown.
    """

    url: str
    age_ms: int | None
    is_late: bool
    has_problems: bool
    is_read_only: bool

    @property
    def age_text(self) -> str:
        return f"{duration_text(max(1, self.age_ms / 1000))} old" if self.age_ms else "up to date"


def backup_of(brokers: Brokers) -> Backup | None:
    """Return the state of the backup, or None without an archive. Raises ClientError."""
    answers = archive_reports(brokers)
    reports = [report for report in answers.values() if report is not None]
    if not reports:
        return None
    is_known = len(reports) == len(answers) and all(report.is_age_known for report in reports)
    age_ms = max(
        max(report.unarchived_ms, report.state_behind_ms, report.moment_behind_ms)
        for report in reports
    )
    return Backup(
        url=reports[0].url,
        age_ms=age_ms if is_known else None,
        is_late=age_ms > reports[0].interval_ms,
        has_problems=any(report.problems for report in reports),
        is_read_only=any(report.is_read_only for report in reports),
    )


def places_of(brokers: Brokers, topic: str) -> Mapping[int, Placement | None]:
    """Return where the records of each partition are, or nothing unless the topic is tiered.

    Raises ClientError.
    """
    found = placements_of(brokers, tiered_among(brokers, [topic]))
    return {key.partition: place for key, place in found.items()}
