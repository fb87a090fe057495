"""How many round trips in a row the commands need on a secure cluster."""

from __future__ import annotations

import math
import ssl
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raftlog import Admin
from raftlog.base.codes import ApiKey
from raftlog.base.system import sockets
from raftlog.clients.connection import brokers, parallel, wire
from raftlog.ops.local.security.authority import Authority
from raftlog.testing import Cluster
from tests.in_process import outcome_of, run_here
from tests.waiting import WAIT_S, catch_up, eventually


class OneKeyForEachThread(deque[Any]):
    """Without latency, a thread of `in_parallel` could take a second key before the next starts."""

    def __init__(self, keys: list[Any]) -> None:
        super().__init__(keys)
        self._served: set[threading.Thread] = set()

    def popleft(self) -> Any:
        if threading.current_thread() in self._served:
            raise IndexError
        self._served.add(threading.current_thread())
        return super().popleft()

    def clear(self) -> None:
        """Leave the keys to the threads that have not run yet."""


class RoundTrips:
    """A logical clock for each thread. Starting or joining a thread passes the time on."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.counts: Counter[threading.Thread] = Counter()
        self._fetching: set[threading.Thread] = set()
        self._patch = patch
        self._before(sockets, "connect", self._count)
        self._before(ssl.SSLContext, "wrap_socket", self._count)
        self._before(wire.WireClient, "_exchange", self._count_request)
        self._before(threading.Thread, "start", self._inherit)
        join = threading.Thread.join

        def joined(thread: threading.Thread, timeout: float | None = None) -> None:
            join(thread, timeout)
            own = threading.current_thread()
            self.counts[own] = max(self.counts[own], self.counts[thread])

        patch.setattr(threading.Thread, "join", joined)
        patch.setattr(parallel, "deque", OneKeyForEachThread)
        # On a busy machine, these times would add requests.
        patch.setattr(brokers, "BUSY_S_MAX", WAIT_S)
        patch.setattr(brokers, "CONFIRMED_S", math.inf)
        patch.setattr(wire, "SILENCE_S", math.inf)

    def _before(self, owner: object, name: str, note: Callable[..., None]) -> None:
        original = getattr(owner, name)

        def noted(*arguments: Any, **options: Any) -> Any:
            note(*arguments)
            return original(*arguments, **options)

        self._patch.setattr(owner, name, noted)

    def _inherit(self, thread: threading.Thread) -> None:
        self.counts[thread] = self.counts[threading.current_thread()]

    def _count(self, *_: object) -> None:
        self.counts[threading.current_thread()] += 1

    def _count_request(self, _client: object, frame: bytes, *_: bytes) -> None:
        thread = threading.current_thread()
        if thread not in self._fetching:
            self._count()
        # A reader's first Fetch brings all records. Nothing waits for its later ones.
        if thread.name == "raftlog-fetch" and int.from_bytes(frame[4:6]) == ApiKey.FETCH:
            self._fetching.add(thread)


@pytest.fixture(scope="module")
def login(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    """The options for a cluster with TLS and SCRAM, a topic on all brokers, and a group."""
    directory = tmp_path_factory.mktemp("secure")
    authority = Authority.create("test")
    (directory / "ca.pem").write_text(authority.certificate)
    (directory / "node.pem").write_text(authority.issue("node", ("127.0.0.1",)))
    settings = {
        "listener.security.protocol.map": "PLAINTEXT:SASL_SSL,CONTROLLER:PLAINTEXT",
        "ssl.keystore.location": directory / "node.pem",
        "ssl.truststore.location": directory / "ca.pem",
        "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-512",
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "sasl.jaas.config": 'Module required username="u" password="secret" user_u="secret";',
    }
    client = {
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": (directory / "ca.pem").as_posix(),
        "sasl.mechanism": "PLAIN",
        "sasl.username": "u",
        "sasl.password": "secret",
    }
    with Cluster(3, settings) as cluster:
        servers = cluster.bootstrap_servers
        with Admin(servers, client_config=client, timeout_s=WAIT_S) as admin:
            admin.set_password("u", password="secret")
            admin.create_topic("t", assignment=[[1, 2, 3], [2, 3, 1], [3, 1, 2]])
            catch_up(cluster)
            admin.alter_offsets("g", offsets={("t", number): 0 for number in range(3)})
        client["sasl.mechanism"] = "SCRAM-SHA-512"
        config = directory / "client.properties"
        config.write_text("".join(f"{name}={value}\n" for name, value in client.items()))
        options = ["-b", servers, "--client-config", str(config), "--timeout", f"{WAIT_S:g}"]
        run_here(*options, "produce", "t", stdin="first\nlast\n")
        eventually(lambda: outcome_of(*options, "doctor")[0] == 0, "a healthy cluster")
        yield options


@pytest.mark.parametrize(
    ("command", "output", "limit"),
    [
        ("doctor", "nothing is wrong", 25),
        ("consume t", "last", 20),
        ("topics describe t", "ISR", 15),
    ],
)
def test_a_command_needs_few_round_trips(
    login: list[str], monkeypatch: pytest.MonkeyPatch, command: str, output: str, limit: int
) -> None:
    trips = RoundTrips(monkeypatch)
    printed, _ = run_here(*login, *command.split())
    assert output in printed
    # Two logins in a row take 12, so a lower count would be a mistake of this test.
    assert 12 < max(trips.counts.values()) <= limit
