"""Sends requests to several brokers at once, with a thread for each broker.

A broker that waits or hangs therefore does not delay the others.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Final, NamedTuple

from raftlog.clients.connection.connecting import open_connection
from raftlog.clients.connection.known_brokers import Address as Address
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import WireClient

ANSWER_S_MAX: Final = 30.0  # A large answer takes long on a slow network, and a quota delays it.


class Request(NamedTuple):
    """A request to one broker. `subject` is not sent: the caller gets it back with the answer."""

    address: Address
    api_key: int
    fields: Mapping[str, Any]
    subject: Any = None
    version_max: int | None = None


class BrokerThreads:
    """Opens a connection when it is first needed, and again after a failure.

    Call `close` at the end.
    """

    def __init__(self, session: Session, connections: Sequence[WireClient] = ()) -> None:
        """It takes over the open `connections`, which saves their logins."""
        self._session = session
        self._requests: dict[Address, SimpleQueue[Request | None]] = {}
        self._answers: SimpleQueue[tuple[Request, Any] | None] = SimpleQueue()
        for client in connections:
            if client.server in self._requests:  # Two brokers advertise the same address.
                client.close()
            else:
                self._start(client.server, client)

    @property
    def addresses(self) -> list[Address]:
        """The brokers that have a thread."""
        return list(self._requests)

    def _start(self, address: Address, client: WireClient | None = None) -> None:
        requests = self._requests[address] = SimpleQueue()
        threading.Thread(
            target=_serve,
            args=(self._session, client, requests, self._answers),
            name="raftlog-fetch",
            daemon=True,
        ).start()

    def send(self, request: Request) -> None:
        """Queue a request. A broker gets one at a time, and the caller must limit their number."""
        if request.address not in self._requests:
            self._start(request.address)
        self._requests[request.address].put(request)

    def receive(self, wait_s: float) -> tuple[Request, Any] | None:
        """Return a request with its answer, or with the exception that it has raised.

        Return None if no answer arrives within `wait_s`.
        """
        with suppress(Empty):
            return self._answers.get(timeout=wait_s)
        return None

    def wake(self) -> None:
        """Make `receive` return None at once. Any thread may call this."""
        self._answers.put(None)

    def close(self) -> None:
        """Tell each thread to close its connection and end, after its queued requests."""
        while self._requests:
            _, requests = self._requests.popitem()
            requests.put(None)


def _serve(
    session: Session,
    client: WireClient | None,
    requests: SimpleQueue[Request | None],
    answers: SimpleQueue[tuple[Request, Any] | None],
) -> None:
    while (request := requests.get()) is not None:
        try:
            if client is not None and not client.is_usable():  # Brokers close idle connections.
                client.close()
                client = None
            client = client or open_connection(
                session, request.address, timeout_s=session.timeout_s
            )
            client.timeout_s = max(session.timeout_s, ANSWER_S_MAX)
            client.renew_login()
            answer = client.request(
                request.api_key, request.fields, version_max=request.version_max
            )
            answers.put((request, answer))
            del answer  # It may have megabytes, and the next one is as large.
        except Exception as error:
            if client is not None:
                client.close()
            client = None
            answers.put((request, error))
        del request
    if client is not None:
        client.close()
