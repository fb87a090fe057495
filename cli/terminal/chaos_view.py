"""Output during a chaos run: a live timeline on a terminal, lines in a pipe, or JSON lines."""

from __future__ import annotations

import math
import shutil
import sys
import time
from typing import TYPE_CHECKING, Any, Final, Self

from raftlog.base.text.display import counted, printable
from raftlog.ops.chaos.faults import named
from raftlog.ops.chaos.lanes import Lanes, Span
from raftlog.ops.chaos.summary import describe_fault, describe_latency, describe_pause
from raftlog.ops.chaos.timeline import PROGRAM_LANE, REQUESTS_LANE, Band, Event, Timeline

from .output import LiveDisplay, print_json

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from rich.console import RenderableType
    from rich.text import Text

REFRESH_S: Final = 0.5
LINE_PAUSE_S: Final = 5.0
EVENTS_SHOWN_MIN: Final = 3
EVENTS_SHOWN_MAX: Final = 14
WIDTH_MIN: Final = 20
LABEL_WIDTH: Final = 12
VALUE_WIDTH: Final = 34
BLOCKS: Final = " ▁▂▃▄▅▆▇█"
# The mark and the style of each kind of fault. Marks can be read without colours.
MARKS: Final = {
    "down": ("x", "on red"),
    "died": ("X", "on magenta"),
    "paused": ("p", "black on yellow"),
    "cut": ("/", "on blue"),
    "slow": ("~", "black on cyan"),
    "vanished": ("v", "on blue"),
    "disk slow": ("s", "black on dark_orange"),
    "disk hung": ("h", "black on dark_orange"),
    "disk full": ("f", "black on dark_orange"),
    "disk failed": ("d", "black on dark_orange"),
    "held": ("w", "black on yellow"),
    "dropped": ("a", "black on cyan"),
    "refused": ("r", "black on dark_orange"),
    "twice": ("+", "black on white"),
}
OTHER_MARK: Final = ("*", "black on white")
LEGEND: Final = "legend: 1 2 3 the leading node   - none   = in sync   ! out of sync"
NODE_COLOURS: Final = ("cyan", "green", "yellow", "magenta", "blue")


class View:
    """Prints one line for each event, and the state every few seconds.

    Used as a context manager.
    """

    def __init__(self) -> None:
        self.timeline = Timeline()
        self._drawn_s = 0.0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        return None

    def event(self, event: Event) -> None:
        print(_event_line(event), flush=True)

    def draw(self) -> None:
        """Print the state if LINE_PAUSE_S has passed since it was last printed."""
        if time.monotonic() - self._drawn_s < LINE_PAUSE_S or not self.timeline.samples:
            return
        self._drawn_s = time.monotonic()
        self.state(state(self.timeline))

    def state(self, now: dict[str, Any]) -> None:
        parts = [f"{now['writes_per_s']} writes/s"]
        if now["controller"] < 0:
            parts.append("no active controller is known")
        else:
            parts.append(f"node {now['controller']} is the active controller")
        if leaders := sorted({leader for leader in now["leaders"] if leader >= 0}):
            parts.append(f"partitions are led by {named(leaders)}")
        if leaderless := sum(leader < 0 for leader in now["leaders"]):
            parts.append(f"{counted(leaderless, 'partition')} without a leader")
        if lagging := now["in_sync"].count(False):
            parts.append(f"{counted(lagging, 'partition')} under-replicated")
        print(f"{now['at_s']:7.1f}    {'; '.join(parts)}", flush=True)


class JsonView(View):
    """Prints the same as JSON lines, without the events of the metadata log."""

    def event(self, event: Event) -> None:
        if event.is_from_log:
            return
        print_json({"event": "event", "at_s": round(event.at_s, 3), "text": event.text})
        sys.stdout.flush()

    def state(self, now: dict[str, Any]) -> None:
        print_json({"event": "state", **now})
        sys.stdout.flush()


def _event_line(event: Event) -> str:
    return f"{event.at_s:7.1f}  {'log: ' if event.is_from_log else ''}{printable(event.text)}"


def state(timeline: Timeline) -> dict[str, Any]:
    """Return the current state. `in_sync` tells for each partition if all replicas are in sync."""
    view = timeline.samples[-1].view
    return {
        "at_s": round(timeline.now_s(), 1),
        "writes_per_s": (timeline.rates() or [0])[-1],
        "controller": view.controller,
        "leaders": [partition.leader for partition in view.partitions],
        "in_sync": [len(partition.isr) == partition.replicas for partition in view.partitions],
    }


class LiveView(View):
    """Draws the last minutes: faults, the controller, leaders, ISRs, writes and events."""

    def __init__(self) -> None:
        super().__init__()
        self._display = LiveDisplay(self._render, refresh_s=REFRESH_S)

    def __exit__(self, *_: object) -> None:
        self._display.close()

    def event(self, event: Event) -> None:
        self._display.draw(force=not event.is_from_log)

    def draw(self) -> None:
        self._display.draw()

    def _render(self) -> RenderableType:
        from rich.console import Group

        size = shutil.get_terminal_size()
        return Group(*screen(self.timeline, columns=size.columns, lines=size.lines))


def screen(timeline: Timeline, *, columns: int, lines: int) -> list[Text]:
    """Return the rows of the live view. The newest events fill the rest of the terminal."""
    from rich.text import Text

    width = max(WIDTH_MIN, columns - LABEL_WIDTH - VALUE_WIDTH)
    end_s = timeline.rounds_end_s or timeline.now_s()
    first = max(int(timeline.rounds_start_s or 0), int(end_s) - width)
    seconds = range(first, int(end_s))
    rows = [] if timeline.rounds_start_s is None else _timeline_rows(timeline, seconds, end_s)

    used = sum(1 if row.no_wrap else math.ceil(len(row) / columns) for row in rows)
    count = min(EVENTS_SHOWN_MAX, max(EVENTS_SHOWN_MIN, lines - used - 1))
    for event in timeline.all_events(since_s=first)[-count:]:
        style = "" if event.is_from_log else "yellow"
        if timeline.rounds_start_s is None and not event.is_from_log:
            rows.append(Text(_event_line(event), style))  # It may have an address to copy.
        else:
            line = _event_line(event).partition("\n")[0]
            rows.append(Text(line, style, no_wrap=True, overflow="ellipsis"))
    return rows


def _timeline_rows(timeline: Timeline, seconds: range, end_s: float) -> list[Text]:
    from rich.text import Text

    lanes = Lanes(timeline, start_s=seconds.start, end_s=end_s)
    kinds = sorted({band.kind for bands in lanes.faults().values() for band in bands})
    marks = "".join(f"   {MARKS.get(kind, OTHER_MARK)[0]} {kind}" for kind in kinds)
    source = "polled: the cluster tells no history" if timeline.no_history else "log: metadata log"
    return [
        Text(f"seconds {seconds.start} to {seconds.stop}, one in each column; {source}", "dim"),
        *_lane_rows(lanes, seconds),
        *_write_rows(timeline, seconds),
        Text(LEGEND + marks, "dim"),
        *(Text(line, "bold") for line in _last_fault(timeline)),
    ]


def _lane_rows(lanes: Lanes, seconds: range) -> Iterator[Text]:
    for name, bands in lanes.faults().items():
        yield _labelled(name, _band_row(bands, seconds))
    controller = lanes.controller()
    yield _labelled("controller", _role_row(controller, seconds), controller[-1].text)
    for number, spans in enumerate(lanes.leaders()):
        yield _labelled(f"partition {number}", _role_row(spans, seconds), spans[-1].text)
    for node_id, spans in lanes.replicas().items():
        yield _labelled(f"ISRs node {node_id}", _sync_row(spans, seconds), spans[-1].text)


def _write_rows(timeline: Timeline, seconds: range) -> Iterator[Text]:
    from rich.text import Text

    rates = timeline.rates()[seconds.start : seconds.stop]
    yield _labelled("writes/s", Text(sparkline(rates), "green"), str(rates[-1] if rates else 0))
    slowest = [max(timeline.latencies_between(at_s, at_s + 1), default=0.0) for at_s in seconds]
    value = f"slowest write: {describe_latency(max(slowest))}" if any(slowest) else ""
    yield _labelled("latency", Text(sparkline(slowest), "red"), value)


def _last_fault(timeline: Timeline) -> Iterator[str]:
    """Yield the lines about the last fault, and about its pause once the round has ended."""
    if not timeline.faults:
        return
    fault = timeline.faults[-1]
    account = describe_fault(timeline, fault)
    yield account.failed
    if fault.outage.lane not in (PROGRAM_LANE, REQUESTS_LANE):
        yield account.takeover
    if timeline.resumptions and fault in timeline.resumptions[-1].faults:
        yield describe_pause(timeline.resumptions[-1])


def _labelled(label: str, row: Text, value: str = "") -> Text:
    from rich.text import Text

    text = Text(label.ljust(LABEL_WIDTH), no_wrap=True, overflow="ellipsis")
    return text.append_text(row).append(f" {value}")


def _band_row(bands: Sequence[Band], seconds: range) -> Text:
    """Return a row with the mark of the fault in each second."""
    from rich.text import Text

    row = Text()
    for second in seconds:
        held = [band for band in bands if band.overlaps(second, second + 1)]
        row.append(*(MARKS.get(held[-1].kind, OTHER_MARK) if held else (" ", "")))
    return row


def sparkline(values: Sequence[float]) -> str:
    """Return a bar chart with one character for each value."""
    top = max(values, default=0) or 1
    return "".join(
        BLOCKS[0 if value == 0 else 1 + int(value / top * (len(BLOCKS) - 2))] for value in values
    )


def _spans_by_second(spans: Sequence[Span], seconds: range) -> Iterator[list[Span]]:
    for second in seconds:
        yield [span for span in spans if span.start_s < second + 1 and span.end_s > second]


def _role_row(spans: Sequence[Span], seconds: range) -> Text:
    """Return a row with the node that has the role in each second. A short gap is shown, too."""
    from rich.text import Text

    row = Text()
    for held in _spans_by_second(spans, seconds):
        node_ids = [span.node_id for span in held if span.node_id is not None]
        if not held:
            row.append(" ")
        elif len(node_ids) < len(held):
            row.append("-", "bold red")
        else:
            colour = NODE_COLOURS[(node_ids[-1] - 1) % len(NODE_COLOURS)]
            row.append(str(node_ids[-1])[-1], colour)
    return row


def _sync_row(spans: Sequence[Span], seconds: range) -> Text:
    from rich.text import Text

    row = Text()
    for held in _spans_by_second(spans, seconds):
        if all(span.is_in_sync for span in held):
            row.append("=" if held else " ", "dim")
        else:
            row.append("!", "black on dark_orange")
    return row
