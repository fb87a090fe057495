"""Sends requests to several brokers at once, with a thread for each broker.

A broker that waits or hangs therefore does not delay the others.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Final, NamedTuple, TypeAlias

from raftlog.client.session import Session
from raftlog.client.wire import WireClient

Address: TypeAlias = tuple[str, int]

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

    def __init__(self, session: Session) -> None:
        def connect(address: Address) -> WireClient:
            client = WireClient(
                *address,
                timeout_s=session.timeout_s,
                login=session.login,
                config_argument=session.config_argument,
            )
            client.timeout_s = max(session.timeout_s, ANSWER_S_MAX)
            return client

        self._connect = connect
        self._requests: dict[Address, SimpleQueue[Request | None]] = {}
        self._answers: SimpleQueue[tuple[Request, Any] | None] = SimpleQueue()

    def send(self, request: Request) -> None:
        """Queue a request. A broker gets one at a time, and the caller must limit their number."""
        if request.address not in self._requests:
            requests = self._requests[request.address] = SimpleQueue()
            threading.Thread(
                target=_serve,
                args=(self._connect, requests, self._answers),
                name="raftlog-fetch",
                daemon=True,
            ).start()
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
    connect: Callable[[Address], WireClient],
    requests: SimpleQueue[Request | None],
    answers: SimpleQueue[tuple[Request, Any] | None],
) -> None:
    client = None
    while (request := requests.get()) is not None:
        try:
            if client is not None and not client.is_usable():  # Brokers close idle connections.
                client.close()
                client = None
            client = client or connect(request.address)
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
