"""The connections of one diagnosis: a few to each broker that answers, all opened at once."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from queue import SimpleQueue
from typing import Any, Final

from raftlog.base.ids import TopicPartition
from raftlog.base.system import sockets
from raftlog.clients.admin.queries.quorum import describe_quorum
from raftlog.clients.connection.brokers import Brokers, Leaders
from raftlog.clients.connection.connecting import open_connection
from raftlog.clients.connection.errors import ClientError, InvalidCertificate, NoAnswer, Unreachable
from raftlog.clients.connection.known_brokers import Address
from raftlog.clients.connection.parallel import in_parallel
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import WireClient

from .facts import Broker

# The share of the timeout to wait for the active controller. It is longer than an election.
CONTROLLER_SHARE: Final = 0.6
ACCEPT_S: Final = 1.0  # The kernel accepts a connection even for a process that stands still.


def probe(session: Session, server: Address) -> WireClient | ClientError:
    """Return a connection to a node, or why it does not answer this machine."""
    try:
        with ExitStack() as unless_used:
            client = open_connection(session, server, timeout_s=session.patience_s)
            unless_used.enter_context(client)
            client.supported_versions()
            unless_used.pop_all()
    except ClientError as problem:
        return problem
    client.timeout_s = session.timeout_s
    return client


def _is_listening(server: Address) -> bool:
    try:
        sockets.connect(*server, timeout_s=ACCEPT_S).close()
    except ConnectionResetError:
        return True  # A node whose event loop is blocked accepts connections, and resets them.
    except OSError:
        return False
    return True


class AnsweringBrokers(Brokers):
    """Skips the brokers that `connect` has not reached, and does not repeat lookups."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self.live: set[int] = set()
        self.known_leaders: Leaders = {}
        self.known_coordinators: Mapping[str, int] = {}
        self._idle: dict[int, SimpleQueue[WireClient]] = {}
        self._opened: list[WireClient] = []

    def close(self) -> None:
        super().close()
        while self._opened:
            self._opened.pop().close()

    def connect(self, broker: Broker, *, count: int) -> Broker:
        """Open `count` connections. If none works, return the broker with the reason."""
        server = broker.host, broker.port
        outcomes = in_parallel(lambda _: probe(self.session, server), range(count))
        for outcome in outcomes.values():
            if isinstance(outcome, WireClient):
                self._opened.append(outcome)
                self._idle.setdefault(broker.node_id, SimpleQueue()).put(outcome)
        if broker.node_id in self._idle:
            return broker
        error = outcomes[0]
        return broker._replace(
            silence=str(error).removeprefix(f"{broker.host}:{broker.port}: "),
            is_listening=_is_listening(server),
            is_timed_out=isinstance(error, NoAnswer),
            certificate_problem=error.reason if isinstance(error, InvalidCertificate) else None,
        )

    @contextmanager
    def _idle_connection(self, node_id: int | None) -> Iterator[WireClient]:
        if node_id is None:
            with super()._idle_connection(None) as client:
                yield client
            return
        if node_id not in self._idle:
            raise Unreachable(f"broker {node_id} does not answer")
        client = self._idle[node_id].get()  # Each request has a timeout, so this wait ends.
        try:
            if not client.is_usable():
                client = open_connection(self.session, client.server, timeout_s=self.timeout_s)
                self._opened.append(client)
            yield client
        finally:
            self._idle[node_id].put(client)

    def _leave_stale_broker(self) -> None:
        """Do nothing: the survey has compared the brokers, and chosen one."""

    def client(self, node_id: int | None = None) -> WireClient:
        with self._idle_connection(node_id) as client:
            return client

    def node_ids(self) -> list[int]:
        return sorted(self.live & self._idle.keys())

    def coordinators(self, groups: Sequence[str]) -> dict[str, int]:
        if all(group in self.known_coordinators for group in groups):
            return {group: self.known_coordinators[group] for group in groups}
        return super().coordinators(groups)

    def ask_leaders[T](
        self,
        partitions: Iterable[TopicPartition],
        ask: Callable[[int, Sequence[TopicPartition]], Mapping[TopicPartition, T]],
        *,
        leaders: Leaders | None = None,
        **options: Any,
    ) -> dict[TopicPartition, T | ClientError]:
        partitions = list(partitions)
        if leaders is None and all(key in self.known_leaders for key in partitions):
            leaders = self.known_leaders
        return super().ask_leaders(partitions, ask, leaders=leaders, **options)

    def describe_quorum(self, node_id: int | None) -> Any:
        """Ask the active controller through one broker. Raises ClientError."""
        # A timeout is not noted as the broker's failure: it waits for the controller.
        with self._idle_connection(node_id) as client:
            client.timeout_s = self.timeout_s * CONTROLLER_SHARE
            try:
                return describe_quorum(client)
            finally:
                client.timeout_s = self.timeout_s
