"""PURE. A lag as all pages show it, which says if the number is only a bound."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftlog.clients.admin.group_results import GroupPartition, GroupSummary

UP_TO: Final = "up to "
AT_LEAST: Final = "at least "
REASONS: Final = {
    UP_TO: "It has committed nothing in some partitions: the lag depends on where it will start",
    AT_LEAST: "The lag in some partitions is not known",
}


class Lag(NamedTuple):
    """A number of records, or None if it is unknown. `bound` is the text before the number."""

    records: int | None
    bound: str = ""

    @property
    def reason(self) -> str:
        """Why the number is only a bound. It is empty for an exact one."""
        return REASONS.get(self.bound, "")

    def __str__(self) -> str:
        return "-" if self.records is None else f"{self.bound}{self.records:,}"


def lag_of(found: GroupSummary | Sequence[GroupPartition]) -> Lag:
    """Return the lag of a group in a list, or in some of its partitions."""
    if isinstance(found, GroupSummary):
        least, most, is_complete = found.lag or 0, found.lag_max, found.is_lag_complete
    else:
        known = [each.lag_max for each in found if each.lag_max is not None]
        least = sum(each.lag or 0 for each in found)
        most = sum(known) if known else None
        is_complete = len(known) == len(found)
    if most is None:
        return Lag(None)
    return Lag(most, UP_TO if least < most else "" if is_complete else AT_LEAST)
