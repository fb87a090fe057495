"""Draws the timeline of a chaos run as SVG, for the report."""

from __future__ import annotations

import html
import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Final

from .history import LATENCY_SLOTS_PER_S
from .lanes import Lanes, Span
from .summary import describe_latency
from .timeline import Band, Timeline

WIDTH: Final = 1100
LEFT: Final = 130
LANE_HEIGHT: Final = 21
CHART_HEIGHT: Final = 64
HEADING_HEIGHT: Final = 25
CHARACTER_WIDTH: Final = 6.8  # A generous estimate, to know whether a text fits into a bar.
COLUMN_WIDTH_MIN: Final = 4
TICKS: Final = 12
TICK_STEPS_S: Final = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600)
TICK_STEP_MAX_S: Final = 7200
LATENCY_MIN_S: Final = 0.001
BAND_COLOURS: Final = {
    "down": "#c0392b",
    "died": "#8e44ad",
    "paused": "#9a6b00",
    "starved": "#9a6b00",
    "cut": "#2c5aa0",
    "slow": "#1f7f90",
    "vanished": "#4a3f6b",
    "disk full": "#d35400",
    "disk slow": "#8a5a2b",
    "disk hung": "#7b241c",
}
OTHER_BAND: Final = "#666666"
NODE_COLOURS: Final = ("#a9c9ea", "#b5dea6", "#f5e08f", "#dcbcdb", "#a5dcd8", "#d9c3ad", "#cfcfcf")
NO_NODE: Final = "#222222"
IN_SYNC: Final = "#e9ecef"
OUT_OF_SYNC: Final = "#f2994a"
PAUSE: Final = "#c0392b"
RATE: Final = "#8cbf8f"
SLOWEST: Final = "#e0a3a0"
MEDIAN: Final = "#55606e"
LEADERS_NOTE: Final = (
    "of the topic that the clients write to; black: no leader is running; "
    "orange line: the ISR lacks a replica"
)


def picture(timeline: Timeline) -> str:
    """Draw the rounds of a run. Each bar names its node, so that colours only help."""
    start_s = timeline.rounds_start_s or 0.0
    end_s = max(start_s + 1, timeline.rounds_end_s or timeline.now_s())
    lanes = Lanes(timeline, start_s=start_s, end_s=end_s)
    canvas = _Canvas(start_s=start_s, end_s=end_s)

    if faults := lanes.faults():
        canvas.heading("Faults")
        for name, bands in faults.items():
            _draw_bands(canvas, name, bands)

    canvas.heading("Raft quorum", "black: no active controller is known")
    _draw_roles(canvas, "controller", lanes.controller())

    canvas.heading("Leaders", LEADERS_NOTE)
    for number, spans in enumerate(lanes.leaders()):
        _draw_roles(canvas, f"partition {number}", spans)

    canvas.heading("ISRs", "of all topics, including the internal ones")
    for node_id, spans in lanes.replicas().items():
        for span in spans:
            fill = IN_SYNC if span.is_in_sync else OUT_OF_SYNC
            canvas.bar(span.start_s, span.end_s, fill=fill, text=span.text)
        canvas.end_lane(f"node {node_id}")

    canvas.heading(
        "Writes", "latency with acks=all, by the time of sending: slowest (light) and median (dark)"
    )
    _draw_pauses(canvas, timeline)
    _draw_latencies(canvas, timeline)
    _draw_rates(canvas, timeline.rates())
    return canvas.finish()


class _Canvas:
    """Collects shapes, lane by lane from the top."""

    def __init__(self, *, start_s: float, end_s: float) -> None:
        self.start_s = start_s
        self.end_s = end_s
        self.scale = (WIDTH - LEFT) / (end_s - start_s)
        self.top = 0.0
        self._shapes: list[str] = []

    def x(self, at_s: float) -> float:
        return LEFT + (min(max(at_s, self.start_s), self.end_s) - self.start_s) * self.scale

    def text(self, text: str, *, x: float, y: float, style: str = "plain") -> None:
        self._shapes.append(
            f"<text x='{x:.1f}' y='{self.top + y:.1f}' class='{style}'>{html.escape(text)}</text>"
        )

    def rule(self, *, y: float) -> None:
        y += self.top
        self._shapes.append(f"<line x1='{LEFT}' x2='{WIDTH}' y1='{y:.1f}' y2='{y:.1f}'/>")

    def rectangle(
        self, start_s: float, end_s: float, *, y: float, height: float, fill: str, title: str
    ) -> None:
        x = self.x(start_s)
        width = max(1.0, self.x(end_s) - x - 0.5)
        self._shapes.append(
            f"<rect x='{x:.1f}' y='{self.top + y:.1f}' width='{width:.1f}' height='{height:.1f}' "
            f"fill='{fill}'><title>{html.escape(title)}</title></rect>"
        )

    def bar(
        self, start_s: float, end_s: float, *, fill: str, text: str, style: str = "plain"
    ) -> None:
        """Draw a bar with its text, or with the part before a comma, or only with the node's id."""
        title = f"{text} ({start_s:.1f} s to {end_s:.1f} s)"
        self.rectangle(start_s, end_s, y=1, height=LANE_HEIGHT - 2, fill=fill, title=title)
        x = self.x(start_s) + 4
        room = (self.x(end_s) - x) / CHARACTER_WIDTH
        head, _, _ = text.partition(", ")
        for shown in (text, head, head.removeprefix("node ")):
            if len(shown) <= room:
                self.text(shown, x=x, y=14, style=style)
                return

    def column(self, start_s: float, end_s: float, *, share: float, fill: str, title: str) -> None:
        height = max(1.0, share * CHART_HEIGHT)
        self.rectangle(
            start_s, end_s, y=CHART_HEIGHT - height, height=height, fill=fill, title=title
        )

    def heading(self, text: str, note: str = "") -> None:
        self.text(text, x=0, y=HEADING_HEIGHT - 6, style="heading")
        self.text(note, x=LEFT, y=HEADING_HEIGHT - 6, style="note")
        self.top += HEADING_HEIGHT

    def end_lane(self, name: str, height: float = LANE_HEIGHT) -> None:
        self.text(name, x=10, y=14)
        self.top += height

    def finish(self) -> str:
        """Add the axis of time, and return the picture."""
        seconds = self.end_s - self.start_s
        step = next((size for size in TICK_STEPS_S if seconds / size <= TICKS), TICK_STEP_MAX_S)
        grid = []
        for tick in range(math.ceil(self.start_s / step) * step, int(self.end_s) + 1, step):
            x = self.x(tick)
            grid.append(f"<line x1='{x:.1f}' x2='{x:.1f}' y1='0' y2='{self.top:.0f}'/>")
            # The last label must fit into the picture.
            self.text(f"{tick} s", x=x, y=12, style="middle" if x < WIDTH - 20 else "end")
        return (
            f"<svg viewBox='0 0 {WIDTH} {self.top + 18:.0f}' width='100%' role='img' "
            f"aria-label='The timeline of the run'>{''.join(grid + self._shapes)}</svg>"
        )


def _draw_bands(canvas: _Canvas, name: str, bands: Iterable[Band]) -> None:
    for band in bands:
        end_s = canvas.end_s if band.end_s is None else band.end_s
        fill = BAND_COLOURS.get(band.kind, OTHER_BAND)
        # A narrow bar has room only for the kind.
        is_wide = len(band.label) * CHARACTER_WIDTH < (end_s - band.start_s) * canvas.scale - 4
        text = band.label if is_wide else f"{band.kind}, {band.label}"
        canvas.bar(band.start_s, end_s, fill=fill, text=text, style="light")
    canvas.end_lane(name)


def _draw_roles(canvas: _Canvas, name: str, spans: Iterable[Span]) -> None:
    for span in spans:
        if span.node_id is None:
            canvas.bar(span.start_s, span.end_s, fill=NO_NODE, text=span.text, style="light")
            continue
        fill = NODE_COLOURS[(span.node_id - 1) % len(NODE_COLOURS)]
        canvas.bar(span.start_s, span.end_s, fill=fill, text=span.text)
        if not span.is_in_sync:
            canvas.rectangle(
                span.start_s,
                span.end_s,
                y=LANE_HEIGHT - 4,
                height=3,
                fill=OUT_OF_SYNC,
                title=span.text,
            )
    canvas.end_lane(name)


def _draw_pauses(canvas: _Canvas, timeline: Timeline) -> None:
    """Draw the longest pause of each round. Its length stands beside it, if there is room."""
    pauses = [one.silence_s for one in timeline.resumptions if one.silence_s is not None]
    if not pauses:
        return
    limits = [*(canvas.x(start_s) for start_s, _ in pauses[1:]), WIDTH]
    for (start_s, end_s), limit in zip(pauses, limits, strict=True):
        text = f"{end_s - start_s:.1f} s"
        canvas.rectangle(start_s, end_s, y=3, height=LANE_HEIGHT - 6, fill=PAUSE, title=text)
        x = canvas.x(end_s) + 4
        if x + len(text) * CHARACTER_WIDTH < limit:
            canvas.text(text, x=x, y=15, style="heading")
    canvas.end_lane("longest pause", LANE_HEIGHT + 8)


def _draw_latencies(canvas: _Canvas, timeline: Timeline) -> None:
    """Draw on a logarithmic scale, because a failover takes a thousand times as long as a write."""
    slowest_s = max(timeline.latencies_between(canvas.start_s, canvas.end_s), default=0.0)
    decades = math.ceil(math.log10(max(1.0, slowest_s) / LATENCY_MIN_S))
    for decade in range(decades + 1):
        y = CHART_HEIGHT * (1 - decade / decades)
        canvas.rule(y=y)
        label = describe_latency(LATENCY_MIN_S * 10**decade).replace(".0", "")
        canvas.text(label, x=LEFT - 5, y=y + 3, style="scale")

    slots = math.ceil(COLUMN_WIDTH_MIN / canvas.scale * LATENCY_SLOTS_PER_S)
    step_s = slots / LATENCY_SLOTS_PER_S
    for number in range(int(canvas.start_s / step_s), math.ceil(canvas.end_s / step_s)):
        start_s = number * step_s
        latencies = timeline.latencies_between(start_s, start_s + step_s)
        if not latencies:
            continue
        for name, latency_s, fill in (
            ("slowest", max(latencies), SLOWEST),
            ("median", statistics.median(latencies), MEDIAN),
        ):
            share = math.log10(max(1.0, latency_s / LATENCY_MIN_S)) / decades
            title = f"{name}: {describe_latency(latency_s)}"
            canvas.column(start_s, start_s + step_s, share=min(1.0, share), fill=fill, title=title)
    canvas.end_lane("latency", CHART_HEIGHT + 16)


def _draw_rates(canvas: _Canvas, rates: Sequence[int]) -> None:
    seconds = range(int(canvas.start_s), min(len(rates), math.ceil(canvas.end_s)))
    highest = max((rates[second] for second in seconds), default=0) or 1
    for y, rate in ((0, highest), (CHART_HEIGHT, 0)):
        canvas.rule(y=y)
        canvas.text(f"{rate:,}", x=LEFT - 5, y=y + 3, style="scale")
    for second in seconds:
        if rate := rates[second]:
            canvas.column(second, second + 1, share=rate / highest, fill=RATE, title=f"{rate}/s")
    canvas.end_lane("per second", CHART_HEIGHT + 4)
