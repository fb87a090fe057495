"""PURE. A lag as the commands and the console show it, which says if it is only a bound."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from .group_results import GroupPartition, GroupSummary

UP_TO: Final = "up to "
AT_LEAST: Final = "at least "
REASONS: Final = {
    UP_TO: "It has committed nothing in some partitions: the lag depends on where it will start",
    AT_LEAST: "The lag in some partitions is not known",
}


class Lag(NamedTuple):
    """The bounds of a lag, in records.

    `least` is None if no partition has a bound. `most` is None if any partition has none.
    """

    least: int | None
    most: int | None

    @property
    def records(self) -> int | None:
        """The number to show, or None if nothing is known."""
        return self.least if self.most is None else self.most

    @property
    def bound(self) -> str:
        """The text before `records`. It is empty for an exact number."""
        if self.least == self.most:
            return ""
        return AT_LEAST if self.most is None else UP_TO

    @property
    def reason(self) -> str:
        """Why the number is only a bound. It is empty for an exact one."""
        return REASONS.get(self.bound, "")

    def __str__(self) -> str:
        return "-" if self.records is None else f"{self.bound}{self.records:,}"


def lag_of(found: GroupSummary | Sequence[GroupPartition]) -> Lag:
    """Return the lag of a group in a list, or in some of its partitions."""
    if isinstance(found, GroupSummary):
        least = found.lag or 0
        most = found.lag_max
        is_bounded = found.is_lag_bounded
    else:
        known = [each.lag_max for each in found if each.lag_max is not None]
        least = sum(each.lag or 0 for each in found)
        most = sum(known) if known else None
        is_bounded = len(known) == len(found)
    if most is None:
        return Lag(None, None)
    return Lag(least, most if is_bounded else None)
