"""The recent events of a cluster that is being watched, for `raftlog up` and the console."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Final

from raftlog.base.protocol.history import ClusterEvent
from raftlog.clients.connection.errors import ClientError

from .failovers import Note, absence_notes, failovers_of
from .poller import ClusterPoller
from .queries.history import HistoryReader, NoHistory

EVENTS_KEPT: Final = 20_000  # A failover and its recovery have about three for each partition.


class LiveHistory:
    """Reads the history through the node that a poller has chosen, and adds what it has seen."""

    def __init__(self, poller: ClusterPoller, *, only_new: bool = False) -> None:
        self.events: deque[ClusterEvent] = deque(maxlen=EVENTS_KEPT)
        self.refusal: str | None = None  # Why the cluster has no history. It is not asked again.
        self._poller = poller
        self._reader = HistoryReader(poller.brokers, only_new=only_new)
        self._failovers: list[Note] = []
        self._failed_ms: dict[tuple[int, int], int | None] = {}  # The poller forgets them sooner.

    def read(self, *, gathers: bool = False) -> list[ClusterEvent]:
        """Return the new events. After an error, the next call continues.

        With `gathers`, wait briefly for the rest of a wave of changes.
        """
        events: list[ClusterEvent] = []
        if self.refusal is None:
            with suppress(ClientError):
                self._read_into(events, gathers=gathers)
        if events:
            self.events.extend(events)
            self._sum_up()
        return events

    def notes(self, *, now_ms: int) -> list[Note]:
        """Return the failovers and the absences, in the order of their times."""
        absences = absence_notes(self._poller.absences, now_ms=now_ms)
        return sorted([*self._failovers, *absences], key=lambda note: note.time_ms)

    def _read_into(self, events: list[ClusterEvent], *, gathers: bool) -> None:
        try:
            with self._poller.short_deadline():
                events.extend(self._reader.read())
            if events and gathers:
                with self._poller.short_deadline():
                    events.extend(self._reader.gather())
        except NoHistory as error:
            self.refusal = str(error)

    def _sum_up(self) -> None:
        known = self._failed_ms
        self._failed_ms = {}
        self._failovers = []
        for failover in failovers_of(self.events, self._poller.controllers):
            key = failover.node, failover.first_ms
            self._failed_ms[key] = known.get(key) or self._poller.failure_time_ms(
                failover.node, before_ms=failover.first_ms
            )
            self._failovers.append(failover.note(failed_ms=self._failed_ms[key]))
