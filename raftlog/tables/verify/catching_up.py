"""Waits until copies have all that their sources have committed now."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from raftlog.client.errors import ClientError
from raftlog.postgres.pgoutput import Lsn
from raftlog.text.display import duration_text

from ..client import TableClient
from .comparison import Comparison

POLL_S: Final = 0.5
# A sink commits to a lake once a minute by default.
STALLED_S_MAX: Final = 150.0


class _Wait:
    """The wait for one table: first for its capture, and then for its sink."""

    def __init__(self, client: TableClient, table: Comparison, lsn: Lsn, sink: str) -> None:
        self.table = table
        self._client = client
        self._lsn = lsn
        self._sink = sink
        self._end_offsets: dict[int, int] | None = None
        self._position: object = None
        self._moved_s = time.monotonic()

    @property
    def stalled_s(self) -> float:
        return time.monotonic() - self._moved_s

    def awaited_job(self) -> str | None:
        """Return the name of the job that is behind, or None if the copy has caught up."""
        source = self.table.source
        if self._end_offsets is None:
            is_delivered = source.delivered_lsn >= self._lsn
            has_all_rows = source.has_all_rows(self.table.topic)
            if not (is_delivered and has_all_rows):
                self._note_position(self._topic_ends() if is_delivered else source.delivered_lsn)
                return source.name
            self._end_offsets = self._topic_ends()
        offsets = None
        with suppress(ClientError):  # The next round reports an error that lasts.
            offsets = self.table.copy_offsets()
        self._note_position(offsets)
        if offsets is None:
            return self._sink
        ends = self._end_offsets.items()
        return self._sink if any(offsets.get(number, 0) < end for number, end in ends) else None

    def _topic_ends(self) -> dict[int, int]:
        offsets = self._client.find(self.table.topic).offsets
        return {number: kept.stop for number, kept in offsets.items() if kept}

    def _note_position(self, position: object) -> None:
        if position != self._position:
            self._position = position
            self._moved_s = time.monotonic()


def catch_up(
    client: TableClient,
    tables: Sequence[Comparison],
    *,
    sink: str,
    is_running: Callable[[str], bool],
    on_wait: Callable[[str], None],
) -> dict[str, str]:
    """Return, by topic, why a copy has not caught up. Raises ClientError.

    `sink` is the name of a job. `is_running` and `on_wait` get the name of a job that is behind.
    """
    lsns = {source: source.wal_end() for source in {table.source for table in tables}}
    waits = [_Wait(client, table, lsns[table.source], sink) for table in tables]
    reasons = {}
    while waits:
        # A job that has finished its work and ended meanwhile must not count as behind.
        running = {job: is_running(job) for job in (sink, *(source.name for source in lsns))}
        for source in lsns:
            source.refresh()
        awaited = {wait: job for wait in waits if (job := wait.awaited_job()) is not None}
        waits = []
        for wait, job in awaited.items():
            if not running[job]:
                reasons[wait.table.topic] = f"the job {job} is not running"
            elif wait.stalled_s > STALLED_S_MAX:
                stalled = duration_text(STALLED_S_MAX)
                reasons[wait.table.topic] = f"the job {job} has not advanced it for {stalled}"
            else:
                waits.append(wait)
        if waits:
            on_wait(awaited[waits[0]])
            time.sleep(POLL_S)
    return reasons
