"""Follows the events of the metadata log in a thread, because a node with a fault answers late."""

from __future__ import annotations

import threading
from collections import deque
from typing import Final

from raftlog.base.protocol.history import ClusterEvent
from raftlog.clients.admin.queries.history import HistoryReader
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.connection.session import Session

REQUEST_TIMEOUT_S: Final = 2.0  # After this time, another node is asked.


class EventWatch:
    """Reads the events until `close`, or until the cluster refuses them."""

    def __init__(self, servers: str, *, only_new: bool) -> None:
        self.refusal: str | None = None
        self._brokers = Brokers(Session(servers, timeout_s=REQUEST_TIMEOUT_S))
        self._reader = HistoryReader(self._brokers, only_new=only_new)
        self._gathered: deque[list[ClusterEvent]] = deque()
        self._stop = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._run, name="watch events", daemon=True).start()

    def close(self) -> None:
        self._stop.set()

    def take(self) -> list[ClusterEvent]:
        """Return the events that have arrived since the last call."""
        events: list[ClusterEvent] = []
        while self._gathered:
            events += self._gathered.popleft()
        return events

    def _run(self) -> None:
        with self._brokers:
            while not self._stop.is_set():
                try:
                    self._gathered.append(self._reader.gather())
                except ClientError as error:
                    if isinstance(error, Refused) and not is_retriable(error):
                        self.refusal = str(error)
                        return
