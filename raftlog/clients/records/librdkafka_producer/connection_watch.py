"""Frees a librdkafka producer from a broker whose machine has vanished.

librdkafka waits a minute for a response. Meanwhile it asks for metadata on the connection that it
used last, which is the dead one. A shorter timeout would fail large batches on slow links for ever.

So while a producer waits, a thread asks the cluster which brokers it still has, and resets the
connections to others that are silent. librdkafka then finds the new leader or coordinator, and
repeats its requests with the same producer id.

Only librdkafka's debug log names its sockets. If a release changes those lines, the minute applies.
"""

from __future__ import annotations

import logging
import math
import os
import re
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from confluent_kafka import KafkaError, KafkaException, Producer

from raftlog.base.system import sockets
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.connecting import has_vanished
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.known_brokers import Address
from raftlog.clients.connection.lookups import describe_cluster
from raftlog.clients.connection.session import SOCKET_TIMEOUT_S_MAX, Session

CHECK_EVERY_S: Final = 1.0
CONNECTING: Final = re.compile(
    r"Connecting to ipv[46]#\[?(?P<host>[^\s\]]+)\]?:(?P<port>\d+) .*with socket (?P<socket>\d+)"
)


class ConnectionWatch:
    """The sockets of one producer. It learns of them when the producer is polled or flushed."""

    def __init__(self, session: Session, logger: logging.Logger) -> None:
        self._session = session
        self._logger = logger
        self._sockets: dict[str, tuple[int, Address]] = {}  # By librdkafka's thread.
        self._until_s = -math.inf
        self._since_s = math.inf
        self._is_running = False
        self._process_id = os.getpid()

    def log(self, level: int, template: str, *arguments: str) -> None:
        """Take a line of librdkafka's log, as a `Logger` does."""
        if level > logging.DEBUG:
            self._logger.log(level, template, *arguments)
            return
        thread, _, text = arguments[-1].partition("]: ")
        if "/bootstrap: " in text:  # With a long host name, the thread's name lacks this end.
            thread += "/bootstrap"
        if text.endswith("-> DOWN"):
            self._sockets.pop(thread, None)
        elif found := CONNECTING.search(text):
            self._sockets[thread] = (int(found["socket"]), (found["host"], int(found["port"])))

    def begin(self) -> None:
        """Watch until `end`, or until librdkafka's own timeout has passed."""
        self._since_s = min(self._since_s, monotonic_s())
        self._until_s = monotonic_s() + SOCKET_TIMEOUT_S_MAX
        if not self._is_running:
            with suppress(RuntimeError):  # Python starts no thread while it exits.
                threading.Thread(target=self._run, name="raftlog-watch", daemon=True).start()
                self._is_running = True

    def end(self) -> None:
        self._since_s = math.inf
        self._until_s = -math.inf

    def forget_unsent(self) -> None:
        """Keep TCP from sending a request after librdkafka has closed its connection."""
        for descriptor, peer in self._sockets.copy().values():
            sockets.with_descriptor(descriptor, sockets.forget_unsent, peer=peer)

    def reset(self, only: Address | None = None) -> None:
        """Reset all connections, or those to one peer."""
        for descriptor, peer in self._sockets.copy().values():
            if only in (None, peer):
                sockets.with_descriptor(descriptor, sockets.abort, peer=peer)

    def _run(self) -> None:
        try:
            with Brokers(self._session) as brokers:
                time.sleep(CHECK_EVERY_S)
                # With gevent, this thread would survive a fork.
                while monotonic_s() < self._until_s and os.getpid() == self._process_id:
                    # A job's many short waits must not cost a connection and a login each.
                    if monotonic_s() - self._since_s >= CHECK_EVERY_S:
                        with suppress(ClientError, OSError):
                            self._reset_vanished(brokers)
                    time.sleep(CHECK_EVERY_S)
        finally:
            self._is_running = False

    def _reset_vanished(self, brokers: Brokers) -> None:
        cluster = brokers.retry(lambda: describe_cluster(brokers.client()))
        live = {
            found[:2]
            for broker in cluster.brokers
            for *_, found in socket.getaddrinfo(broker.host, broker.port, type=socket.SOCK_STREAM)
        }
        for peer in {peer for _, peer in self._sockets.copy().values()}:
            if peer not in live and has_vanished(self._session, peer):
                self.reset(peer)


class WatchedProducer(Producer):  # type: ignore[misc, unused-ignore]
    """A producer whose owner tells `watch` when it waits for the cluster."""

    def __init__(self, session: Session, settings: dict[str, Any], logger: logging.Logger) -> None:
        self.watch = ConnectionWatch(session, logger)
        self.reports_only_errors = bool(settings.get("delivery.report.only.error"))
        super().__init__(settings | {"debug": "broker"}, logger=self.watch)

    def poll(self, timeout: float = -1) -> int:
        return _serve_callbacks(super().poll, timeout)

    def flush(self, timeout: float = -1) -> int:
        return _serve_callbacks(super().flush, timeout)


def _serve_callbacks(call: Callable[[float], int], timeout_s: float) -> int:
    """Raise a fatal error as KafkaException.

    confluent-kafka 2.16 raises the bare KafkaError, which not even `except BaseException` catches.
    """
    try:
        return call(timeout_s)
    except KafkaError as error:  # type: ignore[misc, unused-ignore]
        fatal = error
    raise KafkaException(fatal)  # Outside the handler, so that it does not become the context.
