"""Draws the full comparison as a plot: how many times as good raftlog is as Apache Kafka."""

from __future__ import annotations

from math import log2
from typing import Final
from xml.sax.saxutils import escape

from manual import comparison_table

RATIO_MIN = 0.25
RATIO_MAX = 64.0
TEXT_PX: Final = 480
PLOT_PX: Final = 300
ROW_PX: Final = 18
STYLE: Final = """
text { font: 12px sans-serif; fill: #222 } .value { fill: #555 } line { stroke: #999 }
.ahead { fill: #2a78b5 } .behind { fill: #d9822b }
@media (prefers-color-scheme: dark) {
text { fill: #ddd } .value { fill: #aaa } line { stroke: #666 }
}
"""


def plot(page: str) -> str:
    """Return the plot as SVG, the best row first.

    It leaves out the rows that only say more about another one.
    """
    found = [
        row
        for workload in comparison_table.read(page).values()
        for row in workload.rows
        if not row.is_detail
    ]
    rows = sorted(((row.ratio, row) for row in found if row.ratio is not None), reverse=True)
    height = (len(rows) + 2) * ROW_PX
    parts = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {TEXT_PX + PLOT_PX + 60} '
            f'{height}"><style>{STYLE}</style>'
        )
    ]
    parts.append(
        f'<text x="0" y="{ROW_PX - 5}">How many times as good raftlog is as Apache Kafka</text>'
    )
    for number, (ratio, row) in enumerate(rows, 1):
        y = number * ROW_PX + 4
        start, end = sorted((_x(1.0), _x(ratio)))
        label = comparison_table.two_digits(ratio)
        kind = "ahead" if float(label.replace(",", "")) >= 1 else "behind"
        parts.append(f'<text x="0" y="{y + 12}">{escape(row.what)}</text>')
        parts.append(
            f'<rect class="{kind}" x="{start:.0f}" y="{y + 2}" width="{max(end - start, 1):.0f}" '
            f'height="{ROW_PX - 5}"/>'
        )
        parts.append(f'<text class="value" x="{end + 5:.0f}" y="{y + 12}">{label}</text>')
    parts.append(
        f'<line x1="{_x(1.0):.0f}" x2="{_x(1.0):.0f}" y1="{ROW_PX}" '
        f'y2="{height - ROW_PX + 4}"/></svg>'
    )
    return "\n".join(parts) + "\n"


def _x(ratio: float) -> float:
    """The position of a ratio. Each doubling has the same width."""
    inside = min(max(ratio, RATIO_MIN), RATIO_MAX)
    return TEXT_PX + PLOT_PX * log2(inside / RATIO_MIN) / log2(RATIO_MAX / RATIO_MIN)
