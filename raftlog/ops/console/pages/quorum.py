"""The page of the cluster: its voters, the links between its nodes, and what has happened."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from itertools import permutations
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.protocol.health_report import HealthReport
from raftlog.clients.admin.event_text import Line, clock_time, lines_of
from raftlog.clients.admin.evidence import CUT_OFF, SILENT, Absence, Evidence
from raftlog.clients.admin.failovers import FAILOVER, Note, link_note, repair_note
from raftlog.clients.admin.live_history import LiveHistory
from raftlog.clients.admin.poller import ClusterPoller
from raftlog.clients.admin.quorum import QuorumReplica, description_of
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from ..page import cluster_of, render_aside
from ..timeline import Step, Timeline, steps_of

TAB: Final = ("Cluster", "/cluster")
SPANS_S: Final = {"1m": 60, "5m": 300, "30m": 1800, "6h": 21_600, "7d": 604_800}
BROKEN: Final = "broken"
LINES_SHOWN: Final = 100
NOTES_SHOWN: Final = 4
BREAKS_KEPT: Final = 20
NODES_DRAWN_MAX: Final = 12
IN_TOUCH_MS: Final = 2000  # A voter that the leader has heard of since then is in its term.


class Member(NamedTuple):
    """A node that replicates the metadata log, and the last term in which it was seen."""

    replica: QuorumReplica
    term: int | None
    is_current: bool


class Link(NamedTuple):
    text: str
    style: str
    title: str = ""


class Picture(NamedTuple):
    """All that the page shows."""

    evidence: Evidence
    nodes: list[int]
    members: list[Member]
    links: Mapping[tuple[int, int], Link]
    refusal: str | None
    steps: list[Step]
    absences: list[Absence]
    lines: list[Line]
    notes: list[Note]


class Painter:
    """Keeps the history of one user between requests, so that each event is read once."""

    def __init__(self, poller: ClusterPoller) -> None:
        self._poller = poller
        self._history = LiveHistory(poller)
        self._members: dict[int, Member] = {}
        self._steps: list[Step] = []
        self._lines: list[Line] = []
        self._is_outdated = True
        self._broken: set[frozenset[int]] = set()  # The two ends of each link that is silent.
        self._breaks: deque[tuple[frozenset[int], int]] = deque(maxlen=BREAKS_KEPT)
        self._repairs: deque[Note] = deque(maxlen=BREAKS_KEPT)

    def paint(self, evidence: Evidence) -> Picture:
        nodes = sorted(evidence.answering | evidence.absences.keys())
        if evidence.answering:
            self._read_history(evidence, nodes)
        reports = {node: self._poller.reports.get(node) for node in evidence.answering}
        self._note_breaks(evidence, reports)
        links = {
            (node, other): link_between(node, other, evidence, reports.get(node))
            for node, other in permutations(nodes, 2)
        }
        notes = self._history.notes(now_ms=evidence.time_ms)
        notes += (link_note(ends, self._history.events, since_ms=at) for ends, at in self._breaks)
        notes += self._repairs
        return Picture(
            evidence=evidence,
            nodes=nodes,
            members=self._members_now(evidence),
            links=links,
            refusal=self._history.refusal,
            steps=self._steps,
            absences=self._poller.absences,
            lines=self._lines,
            notes=sorted(notes, key=lambda note: note.time_ms),
        )

    def _read_history(self, evidence: Evidence, nodes: list[int]) -> None:
        events = self._history.events
        if self._history.read():
            self._lines = list(deque(lines_of(events), maxlen=LINES_SHOWN))
            self._is_outdated = True
        if self._is_outdated and events:
            with suppress(ClientError), self._poller.short_deadline():
                self._steps = steps_of(
                    events,
                    self._poller.brokers.metadata(),
                    controller=max(self._poller.controllers.items(), default=None),
                    fenced=set(nodes) - evidence.unfenced,
                )
                self._is_outdated = False

    def _members_now(self, evidence: Evidence) -> list[Member]:
        """Only the leader describes the quorum. Without one, the last description stays."""
        before = {node: each._replace(is_current=False) for node, each in self._members.items()}
        if evidence.quorum is None:
            return [] if evidence.has_quorum else list(before.values())
        quorum = description_of(evidence.quorum)
        self._members = {}
        for replica in quorum.replicas:
            if replica.since_fetch_ms is not None and replica.since_fetch_ms < IN_TOUCH_MS:
                member = Member(replica, quorum.epoch, is_current=True)
            else:
                term = before[replica.node].term if replica.node in before else None
                member = Member(replica, term, is_current=False)
            self._members[replica.node] = member
        return list(self._members.values())

    def _note_breaks(self, evidence: Evidence, reports: Mapping[int, HealthReport | None]) -> None:
        """Remember when a link between two nodes that are ready fell silent, and was repaired."""
        ready = evidence.ready_among(reports)
        since_ms = {
            frozenset((node, other)): evidence.time_ms - silent_ms
            for node, report in reports.items()
            if report is not None
            for other, silent_ms in report.link_silences_ms.items()
        }
        new = (ends for ends in since_ms if ends not in self._broken and ends <= ready)
        self._breaks.extend((ends, since_ms[ends]) for ends in new)
        # The links of a node that has sent no report may still be broken.
        reporting = {node for node in ready if reports[node] is not None}
        repaired = {ends for ends in self._broken - since_ms.keys() if ends <= reporting}
        noted = repaired.intersection(ends for ends, _ in self._breaks)
        self._repairs.extend(repair_note(ends, time_ms=evidence.time_ms) for ends in noted)
        self._broken = (self._broken - repaired) | since_ms.keys()


def link_between(node: int, other: int, evidence: Evidence, report: HealthReport | None) -> Link:
    """Return whether `node`, whose health report this is, reaches `other`."""
    if evidence.condition_of(other) == SILENT:  # Its own state explains the errors of its links.
        return Link("unknown", "muted")
    if report is not None and other in report.unreachable_leaders:
        return Link(BROKEN, "bad", report.unreachable_leaders[other])
    conditions = {evidence.condition_of(node), evidence.condition_of(other)}
    if CUT_OFF in conditions and evidence.controller in (node, other):
        return Link(BROKEN, "bad", "The node does not reach the active controller")
    if report is None or CUT_OFF in conditions:
        return Link("unknown", "muted")
    return Link("yes", "good", f"Node {node} reports no fault of this link")


def span_for(picture: Picture) -> str:
    """Return the shortest span that has the last failure, or else the last event."""
    times_ms = [note.time_ms for note in picture.notes] or [each.time_ms for each in picture.lines]
    age_s = (picture.evidence.time_ms - max(times_ms, default=picture.evidence.time_ms)) / 1000
    # Leave room for what came before it.
    return next((name for name, span_s in SPANS_S.items() if age_s < 0.8 * span_s), "7d")


def main_notes(notes: list[Note]) -> list[Note]:
    """Return the first note, which has the cause, the last failover, and the newest others."""
    failovers = [note for note in notes if note.kind == FAILOVER]
    kept = list(dict.fromkeys([*notes[:1], *failovers[-1:], *reversed(notes)]))[:NOTES_SHOWN]
    return [note for note in notes if note in kept]


async def quorum(request: Request) -> Response:
    chosen = request.query_params.get("span")
    if chosen is not None and chosen not in SPANS_S:
        raise InvalidArgument(f"span must be one of {', '.join(SPANS_S)}")
    cluster = cluster_of(request)
    painter = cluster.kept("painter", lambda: Painter(cluster.poller))
    picture = await cluster.polled("picture", painter.paint)

    span = chosen or span_for(picture)
    end_ms = picture.evidence.time_ms
    start_ms = end_ms - 1000 * SPANS_S[span]
    timeline = Timeline(picture.steps, picture.absences, start_ms=start_ms, end_ms=end_ms)
    notes = [note for note in picture.notes if note.time_ms >= start_ms]
    shown = main_notes(notes)
    sentences: list[Line | Note] = [*picture.lines, *picture.notes]
    broken = [pair for pair, link in picture.links.items() if link.text == BROKEN]
    # With many nodes, those with a problem come first.
    troubled = {note.node for note in picture.notes} | picture.evidence.absences.keys()
    troubled |= {fault.node for fault in picture.evidence.faults}
    troubled |= {node for pair in broken for node in pair}
    drawn = sorted(sorted(picture.nodes, key=lambda node: node not in troubled)[:NODES_DRAWN_MAX])
    return await render_aside(
        request,
        "pages/quorum.html",
        picture=picture,
        evidence=picture.evidence,
        drawn=drawn,
        broken=broken,
        span=span,
        spans=SPANS_S,
        ticks=timeline.ticks(),
        lanes=timeline.lanes(drawn),
        notes=shown,
        other_notes=[note for note in notes if note not in shown],
        sentences=sorted(sentences, key=lambda each: each.time_ms)[-LINES_SHOWN:],
        clock_time=clock_time,
    )


ROUTES: Final = (Route("/cluster", quorum),)
