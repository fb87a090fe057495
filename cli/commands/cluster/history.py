"""`raftlog cluster history`: prints what the metadata log has committed."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.base.text.names import quoted_with_hint
from raftlog.clients.connection.brokers import Brokers

from ...command import CommandSession, command
from ...completion import complete_broker, complete_topic
from ...terminal.output import print_json, print_text, print_warning
from ...terminal.readers import only_printing
from .command import app

if TYPE_CHECKING:
    from raftlog.base.protocol.history import ClusterEvent


@command(
    app,
    "history",
    "cluster history --follow",
    "cluster history orders --from yesterday",
    "cluster history --node 3 --json",
)
def history(
    session: CommandSession,
    topics: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[TOPIC]...",
            help="Only the events of these topics, which may be patterns.",
            autocompletion=complete_topic,
        ),
    ] = None,
    node: Annotated[
        int | None,
        typer.Option(
            "--node",
            min=0,
            help="Only the events that change the role of this node.",
            autocompletion=complete_broker,
        ),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            "--from",
            metavar="WHEN",
            help="Start at this time, such as 2026-01-31T12:00, -10m, yesterday or now.",
        ),
    ] = None,
    until: Annotated[
        str | None, typer.Option("--until", metavar="WHEN", help="Stop before this time.")
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Wait for new events, until Ctrl-C.")
    ] = False,
    is_detailed: Annotated[
        bool, typer.Option("--all", help="Print a line for each partition, also if many change.")
    ] = False,
) -> None:
    """Show who changed what, and who led when: topics, configs, rights, nodes and leaders.

    Each line has the local time, the offset in the metadata log, and a sentence. A change that a
    client has asked for also has its user, address and client id. Only raftlog's clusters have a
    history. You see the topics, and the cluster, that you may describe.
    """
    from raftlog.clients.admin.history import MAY_BE_INCOMPLETE, new_events, selection_of
    from raftlog.clients.admin.queries.history import HistoryReader

    selection = selection_of(topics or (), node=node, since=since, until=until)
    printer = _Printer(as_json=session.as_json, is_detailed=is_detailed)
    with only_printing(), Brokers(session) as brokers:
        reader = HistoryReader(brokers, since_ms=selection.since_ms)
        printer.show(selection.of(printer.noting_topics(reader.read())))
        if not reader.has_controller:
            print_warning(f"warning: {MAY_BE_INCOMPLETE}")
        if not follow and not printer.has_shown_change:
            unknown = [name for name in topics or () if name not in printer.topics]
            hint = f" {quoted_with_hint(unknown[0], printer.topics)}" if unknown else ""
            print_warning(f"no event that you may see matches{hint}")
        if printer.has_hidden_client:
            print_warning("to see who else has made changes, you need `describe` on the cluster")
        if follow:
            had_controller = reader.has_controller
            for events in new_events(reader, selection):
                printer.show(events)
                # Silence would look like a calm cluster.
                if had_controller and not reader.has_controller:
                    print_warning("waiting: no node within reach knows an active controller")
                had_controller = reader.has_controller


class _Printer:
    def __init__(self, *, as_json: bool, is_detailed: bool) -> None:
        self._as_json = as_json
        self._is_detailed = is_detailed
        self._day = ""
        self.has_shown_change = False
        self.has_hidden_client = False
        self.topics: set[str] = set()

    def noting_topics(self, events: Iterable[ClusterEvent]) -> Iterator[ClusterEvent]:
        for event in events:
            if event.topic is not None:
                self.topics.add(event.topic)
            yield event

    def show(self, events: Iterable[ClusterEvent]) -> None:
        events = self._noted(events)
        if self._as_json:
            for event in events:
                print_json(asdict(event))
        else:
            self._show_lines(events)
        sys.stdout.flush()

    def _noted(self, events: Iterable[ClusterEvent]) -> Iterator[ClusterEvent]:
        from raftlog.base.protocol.history import Kind

        for event in events:
            self.has_shown_change |= event.kind != Kind.BEGIN
            self.has_hidden_client |= event.request is not None and event.user is None
            yield event

    def _show_lines(self, events: Iterable[ClusterEvent]) -> None:
        from raftlog.clients.admin.event_text import clock_time, lines_of, local_time

        for line in lines_of(events, is_detailed=self._is_detailed):
            moment = local_time(line.time_ms)
            if moment is not None and (day := f"{moment:%Y-%m-%d %Z}") != self._day:
                self._day = day
                print_text(day)
            print_text(f"{clock_time(line.time_ms)} {line.offset:6}  {line.text}")
