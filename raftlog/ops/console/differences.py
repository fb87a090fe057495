"""The lines in which two versions of a schema differ."""

from __future__ import annotations

from difflib import SequenceMatcher
from os.path import commonprefix
from typing import Final, NamedTuple

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.text.output_formats import indented_json

CONTEXT_LINES: Final = 5
# The most lines from the first change to the last. The comparison takes more than linear time.
CHANGED_LINES_MAX: Final = 2000


class Line(NamedTuple):
    """A line with its numbers in the old and the new text.

    A number is None if that text lacks the line.
    """

    old: int | None
    new: int | None
    text: str


def differences(*, old: str, new: str) -> list[list[Line]]:
    """Return each change with the lines around it.

    JSON is indented first, so its layout makes no difference. Raises InvalidArgument.
    """
    before, after = (indented_json(text.encode()).decode().splitlines() for text in (old, new))
    if before == after:
        return []
    # Drop the equal lines at both ends, apart from the context, so that long schemas fit the limit.
    start = max(0, _common_prefix_length(before, after) - CONTEXT_LINES)
    before = before[start:]
    after = after[start:]
    end = max(0, _common_prefix_length(before[::-1], after[::-1]) - 2 * CONTEXT_LINES)
    before = before[: len(before) - end]
    after = after[: len(after) - end]
    if max(len(before), len(after)) > CHANGED_LINES_MAX:
        raise InvalidArgument(
            "these versions can't be compared here: "
            f"their changes are spread over more than {CHANGED_LINES_MAX:,} lines"
        )
    hunks: list[list[Line]] = []
    for group in SequenceMatcher(None, before, after).get_grouped_opcodes(CONTEXT_LINES):
        lines: list[Line] = []
        hunks.append(lines)
        for kind, old_start, old_end, new_start, new_end in group:
            olds = range(old_start, old_end)
            news = range(new_start, new_end)
            if kind == "equal":
                lines += (
                    Line(start + one + 1, start + other + 1, before[one])
                    for one, other in zip(olds, news, strict=True)
                )
            else:
                lines += (Line(start + index + 1, None, before[index]) for index in olds)
                lines += (Line(None, start + index + 1, after[index]) for index in news)
    return hunks


def _common_prefix_length(first: list[str], second: list[str]) -> int:
    """Return the number of equal lines at the start."""
    return len(commonprefix([first, second]))  # noqa: RUF071 - these are lines, not paths
