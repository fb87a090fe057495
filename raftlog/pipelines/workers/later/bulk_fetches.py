"""PURE. Decides when a worker fetches more jobs than it has free threads.

Early jobs need no thread. So where a fetch finds them, the next one is larger. The due jobs that it
brings beyond the free threads go to the due topic, where any worker can take them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raftlog.clients.records.share_groups.share_membership import SharePlace

GROWTH: Final = 4  # So the fetches grow while over a quarter of their jobs are early.
JOBS_MAX: Final = 1000  # Half of the locks that a partition has by default.
PROBE_S: Final = 1.0


class BulkFetches:
    """The partitions that probably have more early jobs, and how many to fetch from each."""

    def __init__(self) -> None:
        # The size of the next bulk fetch from each partition, in the order of their turns.
        self.counts: dict[SharePlace, int] = {}
        self._probe_s = 0.0
        self._backlogged: set[SharePlace] = set()

    def fetched(self, place: SharePlace, *, early_count: int) -> None:
        """Note that a fetch of any kind has brought jobs."""
        if early_count:
            count = max(GROWTH * early_count, self.counts.get(place, 0))
            self.counts[place] = min(count, JOBS_MAX)
        else:
            self._backlogged.add(place)

    def put_off_probes(self, *, now_s: float) -> None:
        """Note that the worker has had a free thread."""
        self._probe_s = now_s + PROBE_S
        self._backlogged.clear()

    def probe(self, places: Iterable[SharePlace], *, now_s: float) -> None:
        """While all threads are busy, look for early jobs until a partition gives a due one."""
        if now_s >= self._probe_s:
            self._probe_s = now_s + PROBE_S
            for place in set(places) - self._backlogged:
                self.counts.setdefault(place, 1)
