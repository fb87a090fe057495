"""Reads the events of the metadata log from any broker. Only raftlog's brokers have them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from raftlog.base.codes import ApiKey, Code
from raftlog.base.protocol.history import EARLIEST, LATEST, VERSION, ClusterEvent
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NoAnswer, Refused, Unreachable
from raftlog.clients.connection.wire import check

from .cluster import is_raftlog

POLL_S: Final = 0.25
# One failover takes several entries. They are gathered for up to this long, to be printed together.
GATHER_S_MAX: Final = 1.0
ASKED_MAX: Final = 5  # The further brokers that are asked if the first one can't answer.
_DECODER: Final = msgspec.json.Decoder(ClusterEvent)


class NoHistory(Refused):
    """The cluster can't tell its history."""


def _no_history(reason: str) -> NoHistory:
    return NoHistory(Code.UNSUPPORTED_VERSION, f"this cluster can't tell its history: {reason}")


class HistoryReader:
    """Returns each event once, in the order of the log, whichever brokers answer."""

    def __init__(self, brokers: Brokers, *, since_ms: int = 0, only_new: bool = False) -> None:
        """`since_ms` skips older entries. With `only_new`, the first read marks the beginning."""
        self.has_controller = True  # False if the last node to answer knew no active controller.
        self._brokers = brokers
        self._since_ms = since_ms
        self._offset = LATEST if only_new else EARLIEST
        self._cluster_id: str | None = None
        self._node_id: int | None = None  # The broker to ask first. None stands for any.

    def read(self) -> Iterator[ClusterEvent]:
        """Yield the events since the last call, up to the committed end.

        Raises NoHistory, Unreachable, ClientError. The next call continues after an error.
        """
        while True:
            response = self._brokers.retry(self._ask)
            if self._cluster_id not in (None, response.cluster_id):
                # Another cluster has taken the address. The offsets of the old one mean nothing.
                self._cluster_id = None
                self._offset = EARLIEST
                continue
            self._cluster_id = response.cluster_id
            self._offset = response.next_offset or self._offset  # An empty log has no beginning.
            self.has_controller = response.has_controller
            if not response.has_controller:
                self._node_id = None  # The client then leaves a broker that is cut off.
            yield from _DECODER.decode_lines(response.events)
            if response.next_offset >= response.end_offset:
                return

    def gather(self) -> list[ClusterEvent]:
        """Wait briefly for new events, and return them together with those that follow at once."""
        events: list[ClusterEvent] = []
        deadline_s = monotonic_s() + GATHER_S_MAX
        while True:
            time.sleep(POLL_S)
            count = len(events)
            try:
                events.extend(self.read())
            except Unreachable:
                if not events:
                    raise
            if len(events) == count or monotonic_s() >= deadline_s:
                return events

    def _ask(self) -> Any:
        """Ask the last broker that has answered, and then the others.

        A broker may run Apache Kafka, or may wait in vain for a controller.
        """
        if self._cluster_id is None and not is_raftlog(self._brokers):
            raise _no_history("only raftlog shows its metadata log to clients")
        errors: list[ClientError] = []
        for node_id in self._candidates():
            try:
                response = self._ask_broker(node_id)
            except ClientError as error:
                errors.append(error)
            else:
                self._node_id = node_id
                return response
        self._node_id = None
        if self._cluster_id is None and all(isinstance(each, NoHistory) for each in errors):
            raise errors[0]
        raise Unreachable(f"no node tells the history ({errors[0]}); `raftlog doctor` says why")

    def _candidates(self) -> Iterator[int | None]:
        yield self._node_id
        yield from [each for each in self._brokers.node_ids() if each != self._node_id][:ASKED_MAX]

    def _ask_broker(self, node_id: int | None) -> Any:
        try:
            response = self._send(node_id)
        except NoAnswer:
            raise
        except Unreachable:
            response = self._send_again(node_id)
        check(response.error_code)
        return response

    def _send(self, node_id: int | None) -> Any:
        request = {"start_offset": self._offset, "since_ms": self._since_ms}
        client = self._brokers.client(node_id)
        return client.request_unadvertised(ApiKey.RAFTLOG_READ_HISTORY, VERSION, request)

    def _send_again(self, node_id: int | None) -> Any:
        """Tell a broker that has stopped from one of Kafka, which closes the connection, too."""
        client = self._brokers.client(node_id)
        try:
            return self._send(node_id)
        except NoAnswer:
            raise
        except Unreachable:
            again = self._brokers.client(node_id)
            again.supported_versions()
            if again.server != client.server:
                raise
            raise _no_history(f"the broker at {client.address} runs Apache Kafka") from None
