"""Formats the figures of comparisons."""

from __future__ import annotations

from collections.abc import Sequence
from math import floor, log10


def ratio_text(ours: float, theirs: float, unit: str) -> str:
    """Return how many times as good raftlog is. A loss is marked."""
    text = two_digits(ours / theirs if unit.endswith("/s") else theirs / ours)
    return f"**{text}, behind**" if text.startswith("0.") else text


def two_digits(value: float) -> str:
    """Return a positive number with two significant digits, such as 0.50, 6.0 or 2,600."""
    rounded = float(f"{value:.2g}")
    decimals = max(0, 1 - floor(log10(rounded)))
    return f"{rounded:,.{decimals}f}"


def markdown_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    header, *lines = (f"| {' | '.join(cells)} |" for cells in (columns, *rows))
    return "\n".join([header, "|---|" + "--:|" * (len(columns) - 1), *lines])
