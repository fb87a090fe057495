"""Output during a chaos run: a live timeline on a terminal, lines in a pipe, or JSON lines."""

from __future__ import annotations

import shutil
import sys
import time
from typing import TYPE_CHECKING, Any, Final, Self

from raftlog.chaos.faults import named
from raftlog.chaos.timeline import Band, Event, Timeline
from raftlog.text.display import counted

from .output import LiveDisplay, print_json

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.text import Text

REFRESH_S: Final = 0.5
LINE_PAUSE_S: Final = 5.0
EVENTS_SHOWN: Final = 6
WIDTH_MIN: Final = 40
LABEL_WIDTH: Final = 12
BLOCKS: Final = " ▁▂▃▄▅▆▇█"
STYLES: Final = {
    "down": "on red",
    "died": "on magenta",
    "paused": "on yellow",
    "cut": "on blue",
    "slow": "on cyan",
    "disk full": "on dark_orange",
}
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
        print(f"{event.at_s:7.1f}  {event.text}", flush=True)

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
    """Prints the same as JSON lines."""

    def event(self, event: Event) -> None:
        print_json({"event": "event", "at_s": round(event.at_s, 3), "text": event.text})
        sys.stdout.flush()

    def state(self, now: dict[str, Any]) -> None:
        print_json({"event": "state", **now})
        sys.stdout.flush()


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
    """Draws the last minutes: faults, acknowledged writes per second, leaders and ISRs."""

    def __init__(self) -> None:
        super().__init__()
        self._display = LiveDisplay(self._render, refresh_s=REFRESH_S)

    def __exit__(self, *_: object) -> None:
        self._display.close()

    def event(self, event: Event) -> None:
        self._display.draw(force=True)

    def draw(self) -> None:
        self._display.draw()

    def _render(self) -> RenderableType:
        from rich.console import Group
        from rich.text import Text

        width = max(WIDTH_MIN, shutil.get_terminal_size().columns - LABEL_WIDTH - 10)
        timeline = self.timeline
        now_s = int(timeline.now_s())
        first = max(0, now_s - width)
        lanes = {
            lane: [band for band in timeline.bands if band.lane == lane]
            for lane in sorted({band.lane for band in timeline.bands})
        }
        rows: list[RenderableType] = [Text(f"seconds {first} to {now_s}", "dim")]
        rows += [_labelled(lane, band_row(bands, first, now_s)) for lane, bands in lanes.items()]
        rates = timeline.rates()
        shown = rates[first:]
        rows.append(
            _labelled("writes/s", Text(sparkline(shown), "green")).append(
                f" {rates[-1] if rates else 0}", "bold"
            )
        )
        rows += [
            _labelled(f"partition {i}", row)
            for i, row in enumerate(leader_rows(timeline, first, now_s))
        ]
        rows += [
            Text(f"{event.at_s:7.1f}  {event.text}", "dim")
            for event in timeline.events[-EVENTS_SHOWN:]
        ]
        return Group(*rows)


def _labelled(label: str, row: Text) -> Text:
    from rich.text import Text

    return Text(label.ljust(LABEL_WIDTH)).append_text(row)


def band_row(bands: list[Band], first_s: int, end_s: int) -> Text:
    """Return a row with one cell for each second, in the colour of the fault at that time."""
    from rich.text import Text

    row = Text()
    for second in range(first_s, end_s):
        held = [
            band
            for band in bands
            if band.start_s < second + 1 and (band.end_s is None or band.end_s > second)
        ]
        row.append(" ", STYLES.get(held[-1].kind, "on white") if held else "")
    return row


def sparkline(values: list[int]) -> str:
    """Return a bar chart with one character for each value."""
    top = max(values, default=0) or 1
    return "".join(
        BLOCKS[0 if value == 0 else 1 + value * (len(BLOCKS) - 2) // top] for value in values
    )


def leader_rows(timeline: Timeline, first_s: int, end_s: int) -> list[Text]:
    """Return one row for each partition, with the id of its leader in each second.

    The id is in reverse colours while a replica is not in sync.
    """
    from rich.text import Text

    samples = timeline.samples
    count = max((len(sample.view.partitions) for sample in samples), default=0)
    rows = [Text() for _ in range(count)]
    place = -1
    for second in range(first_s, end_s):
        while place + 1 < len(samples) and samples[place + 1].at_s < second + 1:
            place += 1
        partitions = samples[place].view.partitions if place >= 0 else ()
        for number, row in enumerate(rows):
            if number >= len(partitions):
                row.append(" ")
                continue
            partition = partitions[number]
            colour = (
                NODE_COLOURS[(partition.leader - 1) % len(NODE_COLOURS)]
                if partition.leader >= 0
                else "red"
            )
            whole = len(partition.isr) == partition.replicas
            row.append(
                str(partition.leader) if partition.leader >= 0 else "-",
                colour if whole else f"reverse {colour}",
            )
    return rows
