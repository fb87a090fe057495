"""Output of `raftlog up`: a live table on a terminal, lines in a pipe, or JSON lines."""

from __future__ import annotations

import contextlib
import errno
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from raftlog.base.system.clocks import wall_ms
from raftlog.base.system.shells import SHELL
from raftlog.base.text.display import counted, printable
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.evidence import ELECTING, READY, SILENT
from raftlog.clients.connection.default_cluster import BOOTSTRAP_VARIABLE, CONFIG_VARIABLE
from raftlog.clients.connection.session import BOOTSTRAP_DEFAULT
from raftlog.ops.local.files.durability import describe_durability
from raftlog.ops.local.up.supervisor import NodeState
from raftlog.ops.local.up.up import Observer, OpenCluster, Ready

from ...terminal.output import LiveDisplay, print_json, print_text

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.text import Text

    from raftlog.base.protocol.history import ClusterEvent
    from raftlog.node.server.log_file import LogFile
    from raftlog.ops.local.up.supervisor import NodeProcess
    from raftlog.ops.local.up.up_watch import ClusterView, News

LINES_KEPT: Final = 200  # The terminal shows as many as fit.
EVENTS_KEPT: Final = 20_000  # A thousand of them may share a line.
REFRESH_S: Final = 0.25
# All other states are red.
STATE_STYLES: Final = {READY: "", "starting": "yellow", ELECTING: "yellow"}
TABLE_FRAME_LINES: Final = 4


class _Line(NamedTuple):
    time_ms: int
    text: str
    style: str = ""


class _Health(NamedTuple):
    """The parts of a cluster's state whose changes are printed as events."""

    controller: int | None
    under_replicated: int
    leaderless: int


@contextlib.contextmanager
def _printing() -> Iterator[None]:
    """Flush what is printed. If the output is a file on a full disk, the cluster must continue."""
    try:
        yield
        sys.stdout.flush()
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise


class View(Observer):
    """Prints one line for each event and each change of the cluster's state.

    Used as a context manager.
    """

    def __init__(
        self, cluster: OpenCluster, *, release: Callable[[], LogFile] | None = None
    ) -> None:
        """With --detach, `release` is called when the cluster is ready.

        It lets the user's command return. Further output goes to the log file that it returns.
        """
        self.supervisor = cluster.supervisor
        self.where = shell_command(cluster.options.directory)
        self._release = release
        self._log: LogFile | None = None
        self._before: _Health | None = None
        self._ready = False

    def __enter__(self) -> Self:
        self.event(
            "starting", f"starting {counted(len(self.supervisor.nodes), 'node')} in {self.where}"
        )
        return self

    def __exit__(self, *_: object) -> None:
        return None

    def ready(self, ready: Ready) -> None:
        self._ready = True
        self._announce(
            ready,
            export=None if ready.needs_login else export_of(ready.bootstrap_servers, os.environ),
        )
        if self._release is not None:
            self._log = self._release()

    def _announce(self, ready: Ready, *, export: str | None) -> None:
        """Print that the cluster is ready. `export` is the result of `export_of`."""
        self.event(
            "ready",
            (
                f"{counted(len(self.supervisor.nodes), 'node')} ready in {ready.seconds:.1f} s; "
                f"bootstrap servers: {ready.bootstrap_servers}"
            ),
        )
        self.event("durability", describe_durability(ready.is_durable))
        if any(ready.metrics):
            self.event("metrics", f"metrics for Prometheus: {','.join(ready.metrics)}")
        for name, address in ready.services.items():
            self.event("service", f"{name}: {address}")
        if export is not None:
            print_text(f"\nThe other commands find this cluster after:\n\n  {export}\n")
            sys.stdout.flush()

    def event(self, kind: str, text: str, *, node: int | None = None) -> None:
        with _printing():
            print_text(f"{time.strftime('%H:%M:%S')} {text}")

    def tell(self, news: News) -> None:
        from raftlog.clients.admin.event_text import clock_time, lines_of

        lines = [_Line(line.time_ms, line.text) for line in lines_of(news.events)]
        lines += (_Line(note.time_ms, note.text) for note in news.notes)
        with _printing():
            for line in sorted(lines, key=lambda line: line.time_ms):
                print_text(f"{clock_time(line.time_ms)} {line.text}")

    def show(self, view: ClusterView | None) -> None:
        with _printing():  # This also writes the lines that had no room.
            if self._log is not None:
                self._log.rotate_if_full()
        if view is None or not self._ready:
            return
        now = _Health(view.controller, view.under_replicated, view.leaderless)
        before = self._before
        self._before = now
        if before is None or now.controller != before.controller:
            controller = "none" if now.controller is None else f"node {now.controller}"
            self.event("controller", f"active controller: {controller}")
        # Partitions that have no leader from the start may wait for an operator.
        before = before or now._replace(leaderless=0)
        if now.under_replicated != before.under_replicated or now.leaderless != before.leaderless:
            self.event(
                "partitions",
                f"under-replicated partitions: {now.under_replicated}, "
                f"without a leader: {now.leaderless}",
            )


class JsonView(View):
    """Prints the same as JSON lines."""

    def _announce(self, ready: Ready, *, export: str | None) -> None:
        pids = {str(node.node_id): node.pid for node in self.supervisor.nodes}
        about = {
            "bootstrap_servers": ready.bootstrap_servers,
            "metrics": list(filter(None, ready.metrics)),
            "services": dict(ready.services),
            "durable": ready.is_durable,
        }
        self._line("ready", **about, seconds=round(ready.seconds, 3), pids=pids)

    def event(self, kind: str, text: str, *, node: int | None = None) -> None:
        self._line(
            kind, text=text, **({} if node is None else {"node": node, "pid": self._pid(node)})
        )

    def tell(self, news: News) -> None:
        from raftlog.clients.admin.event_text import sentence_of

        for event in news.events:
            self._line("history", text=sentence_of(event), change=asdict(event))
        for note in news.notes:
            self.event(note.kind, note.text, node=note.node)

    def _pid(self, node_id: int) -> int | None:
        return next((node.pid for node in self.supervisor.nodes if node.node_id == node_id), None)

    def _line(self, kind: str, **fields: Any) -> None:
        with _printing():
            print_json({"event": kind, "time_ms": time.time_ns() // 1_000_000, **fields})


class LiveView(View):
    """Draws a table of the nodes, with the last events below."""

    is_live = True

    def __init__(
        self, cluster: OpenCluster, *, release: Callable[[], LogFile] | None = None
    ) -> None:
        super().__init__(cluster, release=release)
        self._headline = f"starting {counted(len(self.supervisor.nodes), 'node')} in {self.where} …"
        self._events: deque[ClusterEvent] = deque(maxlen=EVENTS_KEPT)
        self._event_lines: list[_Line] = []
        self._other_lines: deque[_Line] = deque(maxlen=LINES_KEPT)
        self._failover: _Line | None = None  # The last one stays on the screen.
        self._restarting: set[int] = set()  # Their new processes have not answered yet.
        self._view: ClusterView | None = None
        self._display = LiveDisplay(self._render, refresh_s=REFRESH_S)

    # Draws nothing yet: importing rich takes time, so the nodes are started first.
    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._display.close()

    def _announce(self, ready: Ready, *, export: str | None) -> None:
        self._headline = (
            f"ready in {ready.seconds:.1f} s · bootstrap servers: "
            f"{ready.bootstrap_servers} · data in {self.where} · Ctrl-C stops"
        )
        self._headline += f"\n{describe_durability(ready.is_durable)}"
        if any(ready.metrics):
            self._headline += f"\nmetrics for Prometheus: {','.join(ready.metrics)}"
        self._headline += "".join(
            f"\n{name}: {address}" for name, address in ready.services.items()
        )
        if export is not None:
            self._headline += f"\nfor other commands: {export}"
        self._display.draw(force=True)

    def event(self, kind: str, text: str, *, node: int | None = None) -> None:
        if kind == "restarted" and node is not None:
            self._restarting.add(node)
        self._other_lines.append(_Line(wall_ms(), text, "red" if kind == "died" else "dim"))
        self._display.draw(force=True)

    def tell(self, news: News) -> None:
        from raftlog.clients.admin.event_text import lines_of
        from raftlog.clients.admin.failovers import FAILOVER

        if news.events:
            self._events.extend(news.events)
            lines = deque(lines_of(self._events), maxlen=LINES_KEPT)
            self._event_lines = [_Line(line.time_ms, line.text) for line in lines]
        for note in news.notes:
            self._other_lines.append(_Line(note.time_ms, note.text, "yellow"))
            if note.kind == FAILOVER:
                self._failover = self._other_lines[-1]

    def show(self, view: ClusterView | None) -> None:
        self._view = view
        if view is not None:
            self._restarting -= view.evidence.answering
        self._display.draw()

    def _render(self) -> RenderableType:
        from rich import get_console
        from rich.console import Group
        from rich.text import Text

        console = get_console()

        def height_of(text: Text) -> int:
            return len(text.wrap(console, console.width))

        headline = Text(self._headline, "bold")
        summary = [Text(summary_line(self._view))]
        if self._ready and self._view is not None and (problem := self._view.evidence.problem):
            summary.append(Text(problem, "yellow" if self._view.evidence.is_electing else "red"))
        room = console.height - 1 - len(self.supervisor.nodes) - TABLE_FRAME_LINES
        room -= sum(map(height_of, [headline, *summary]))

        # The newest lines get the room first, after the last failover.
        lines = sorted([*self._event_lines, *self._other_lines], key=lambda line: line.time_ms)
        texts: dict[_Line, Text] = {}
        for line in filter(None, [self._failover, *reversed(lines)]):
            if line not in texts:
                text = _text_of(line)
                room -= height_of(text)
                if room < 0 and texts:
                    break
                texts[line] = text
        shown = (texts[line] for line in lines if line in texts)
        return Group(headline, self._table(), *summary, *shown)

    def _table(self) -> RenderableType:
        from rich.box import SIMPLE_HEAD
        from rich.table import Table
        from rich.text import Text

        view = self._view
        table = Table(box=SIMPLE_HEAD, pad_edge=False)
        for name in ("node", "address", "state", "quorum", "leads", "in sync", "restarts", "pid"):
            table.add_column(
                name,
                justify="right" if name in ("leads", "in sync", "restarts", "pid") else "left",
                no_wrap=True,
            )
        for node in self.supervisor.nodes:
            state = self._state_of(node)
            counts = ["-", "-"]
            if view is not None and view.evidence.vouches_for(node.node_id):
                counts = [str(each.get(node.node_id, 0)) for each in (view.leads, view.in_sync)]
            table.add_row(
                str(node.node_id),
                node.address,
                Text(state, STATE_STYLES.get(state, "red")),
                "voter" if view is None else view.role_of(node.node_id),
                *counts,
                str(node.restarts),
                str(node.pid or "-"),
            )
        return table

    def _state_of(self, node: NodeProcess) -> str:
        view = self._view
        if node.state is not NodeState.RUNNING:
            return str(node.state.value)
        if view is not None and node.node_id in view.brokers:
            return view.evidence.exact_condition_of(node.node_id) if view.evidence.faults else READY
        if view is None or not self._ready:
            return "starting"
        if node.node_id in self._restarting:
            return NodeState.WAITING.value
        condition = view.evidence.condition_of(node.node_id)
        # The node has failed after the last look. The line below the table has the durations.
        return SILENT if condition == READY else condition


def _text_of(line: _Line) -> Text:
    from rich.text import Text

    from raftlog.clients.admin.event_text import clock_time

    return Text.assemble((clock_time(line.time_ms), "dim"), " ", (printable(line.text), line.style))


def export_of(servers: str, environ: Mapping[str, str]) -> str | None:
    """Return the shell command that points other commands to a cluster without logins.

    Return None if they find this cluster already.
    """
    found = environ.get(BOOTSTRAP_VARIABLE, BOOTSTRAP_DEFAULT).split(",")
    # The client properties in this variable belong to another cluster.
    steps = [SHELL.unset_variable(CONFIG_VARIABLE)] if environ.get(CONFIG_VARIABLE) else []
    if not set(found) <= set(servers.split(",")):
        steps.append(SHELL.set_variable(BOOTSTRAP_VARIABLE, servers))
    return "; ".join(steps) or None


def summary_line(view: ClusterView | None) -> str:
    """Return a summary of all partitions in one line."""
    if view is None:
        return "waiting for a node to answer"
    if view.evidence.has_quorum and (view.under_replicated or view.leaderless):
        state = f"{view.under_replicated} under-replicated, {view.leaderless} without a leader"
    else:
        state = "all in sync" if view.evidence.confirms_metadata else "state unknown"
    line = f"{counted(view.topics, 'topic')} · {counted(view.partitions, 'partition')}, {state}"
    return (
        line if view.messages_per_s is None else f"{line} · {view.messages_per_s:,.0f} messages/s"
    )
