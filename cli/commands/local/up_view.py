"""Output of `raftlog up`: a live table on a terminal, lines in a pipe, or JSON lines."""

from __future__ import annotations

import contextlib
import errno
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from raftlog.client.default_cluster import BOOTSTRAP_VARIABLE, CONFIG_VARIABLE
from raftlog.client.session import BOOTSTRAP_DEFAULT
from raftlog.local.files.durability import describe_durability
from raftlog.local.up.up import Observer, OpenCluster, Ready
from raftlog.system.shells import SHELL
from raftlog.text.display import counted, printable
from raftlog.text.shell import shell_command

from ...terminal.output import LiveDisplay, print_json, print_text

if TYPE_CHECKING:
    from rich.console import RenderableType

    from raftlog.local.up.up_watch import ClusterView
    from raftlog.server.log_file import LogFile

EVENTS_SHOWN: Final = 8
REFRESH_S: Final = 0.25
STATE_STYLES: Final = {"ready": "", "starting": "yellow"}  # All other states are red.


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
        self._events: deque[str] = deque(maxlen=EVENTS_SHOWN)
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
        self._events.append(printable(f"{time.strftime('%H:%M:%S')} {text}"))
        self._display.draw(force=True)

    def show(self, view: ClusterView | None) -> None:
        self._view = view
        self._display.draw()

    def _render(self) -> RenderableType:
        from rich.box import SIMPLE_HEAD
        from rich.console import Group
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
            is_listed = view is not None and node.node_id in view.brokers
            role = "voter" if view is None else view.role_of(node.node_id)
            state: str = node.state.value
            if state == "running":
                # The process runs, but the node is ready only when the cluster lists it.
                state = "ready" if is_listed else "starting"
            leads = str(view.leads.get(node.node_id, 0)) if view is not None else "-"
            in_sync = str(view.in_sync.get(node.node_id, 0)) if view is not None else "-"
            style = STATE_STYLES.get(state, "red")
            table.add_row(
                str(node.node_id),
                node.address,
                Text(state, style),
                role,
                leads,
                in_sync,
                str(node.restarts),
                str(node.pid or "-"),
            )
        return Group(
            Text(self._headline, "bold"),
            table,
            Text(summary_line(view)),
            *(Text(line, "dim") for line in self._events),
        )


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
    state = (
        f"{view.under_replicated} under-replicated, {view.leaderless} without a leader"
        if view.under_replicated or view.leaderless
        else "all in sync"
    )
    line = f"{counted(view.topics, 'topic')} · {counted(view.partitions, 'partition')}, {state}"
    return (
        line if view.messages_per_s is None else f"{line} · {view.messages_per_s:,.0f} messages/s"
    )
