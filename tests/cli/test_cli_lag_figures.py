"""The commands and the console show an upper bound of a lag only if every partition has one."""

from __future__ import annotations

from typing import Final

import pytest
from raftlog_cli.commands.groups.command import lag_text, summary_row

from raftlog.clients.admin.group_lag import with_lag
from raftlog.clients.admin.group_results import GroupDescription, GroupPartition, GroupSummary
from raftlog.clients.admin.lag_figures import lag_of

# The lag and the largest lag of one partition.
KNOWN: Final = (5, 5)
NO_COMMIT: Final = (None, 20)
NO_LEADER: Final = (None, None)


@pytest.mark.parametrize(
    ("pairs", "in_console", "listed", "described"),
    [
        ([], "-", None, "0"),
        ([KNOWN, KNOWN], "10", 10, "10"),
        ([KNOWN, NO_COMMIT], "up to 25", "5+", "5 to 25 (1 partition without a committed offset)"),
        ([NO_COMMIT], "up to 20", None, "0 to 20 (1 partition without a committed offset)"),
        ([KNOWN, NO_LEADER], "at least 5", "5+", "at least 5 (unknown in 1 partition)"),
        ([KNOWN, NO_COMMIT, NO_LEADER], "at least 5", "5+", "at least 5 (unknown in 1 partition)"),
        ([NO_COMMIT, NO_LEADER], "at least 0", None, "at least 0 (unknown in 1 partition)"),
        ([(0, 0), NO_LEADER], "at least 0", "0+", "at least 0 (unknown in 1 partition)"),
        ([NO_LEADER], "-", None, "unknown"),
    ],
)
def test_a_lag_says_what_is_known(
    pairs: list[tuple[int | None, int | None]],
    in_console: str,
    listed: int | str | None,
    described: str,
) -> None:
    summary = with_lag(GroupSummary("g", "empty", "classic", None, 1), pairs)
    rows = tuple(GroupPartition("t", at, None, None, *pair) for at, pair in enumerate(pairs))

    assert str(lag_of(summary)) == str(lag_of(rows)) == in_console
    assert summary_row(summary, as_json=False)["lag"] == listed
    assert lag_text(GroupDescription("g", "empty", partitions=rows)) == described
