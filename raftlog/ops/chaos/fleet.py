"""Starts, replaces and stops the client processes of a chaos run."""

from __future__ import annotations

import dataclasses
import importlib.util
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from raftlog.base.system.processes import Process, terminate
from raftlog.clients.children.processes import kill_processes, tell_running, wait_for_end
from raftlog.ops.local.up.supervisor import NodeProcess

from .client_base import COPIER, FINAL_TIMEOUT_S, FLUSH_TIMEOUT_S, LAST_COPIER, Spec, copy_topic

LIBRDKAFKA: Final = "librdkafka"
AIOKAFKA: Final = "aiokafka"
LIBRDKAFKA_PREFIX: Final = "rd-"  # The names of its clients begin with this.
# Each client process gets a range of numbers. Each new producer in it uses the next one.
NUMBERS_PER_CLIENT: Final = 1000
CONSUMER_GROUP: Final = "chaos-readers-consumer"  # Its members use the consumer protocol.
STOP_TIMEOUT_S: Final = FLUSH_TIMEOUT_S + 15.0
FINAL_GRACE_S: Final = 20.0
# A killed process may hang in the kernel. The run does not wait longer for it.
KILLED_WAIT_S: Final = 1.0


# The rates are shares of the rate of the run.
KINDS: Final = (
    Spec("producer", LIBRDKAFKA, "rd-idempotent", 0.35),
    Spec("producer", LIBRDKAFKA, "rd-plain", 0.2, idempotent=False),
    Spec("producer", LIBRDKAFKA, "rd-acks1", 0.1, acks="1", idempotent=False),
    Spec("producer", AIOKAFKA, "aio-idempotent", 0.35),
    Spec("poller", LIBRDKAFKA, "rd-poller"),
    Spec("poller", AIOKAFKA, "aio-poller"),
    Spec("member", LIBRDKAFKA, "rd-member-1"),
    Spec("member", LIBRDKAFKA, "rd-member-2"),
    Spec("observer", LIBRDKAFKA, "rd-observer"),
    Spec("member", LIBRDKAFKA, "rd-consumer-1", protocol="consumer", group=CONSUMER_GROUP),
    Spec("member", LIBRDKAFKA, "rd-consumer-2", protocol="consumer", group=CONSUMER_GROUP),
    Spec("observer", LIBRDKAFKA, "rd-consumer-observer", protocol="consumer", group=CONSUMER_GROUP),
)
COPIERS: Final = (
    Spec(COPIER, LIBRDKAFKA, "rd-copier-1", group="chaos-rd-copiers"),
    Spec(COPIER, LIBRDKAFKA, "rd-copier-2", group="chaos-rd-copiers"),
    Spec(COPIER, AIOKAFKA, "aio-copier", group="chaos-aio-copiers"),
)
LAST_COPIERS: Final = tuple(dataclasses.replace(kind, role=LAST_COPIER) for kind in COPIERS[1:])
FINAL_KINDS: Final = (
    Spec("final", LIBRDKAFKA, "rd-final"),
    Spec("final", LIBRDKAFKA, "rd-consumer-final", protocol="consumer", group=CONSUMER_GROUP),
    Spec("final", AIOKAFKA, "aio-final"),
)


def has_aiokafka() -> bool:
    return importlib.util.find_spec("aiokafka") is not None


class Fleet:
    """All clients of a run.

    With `observes`, committed offsets are also read during the faults. Each of the `racks` gets a
    consumer. With `copies`, some clients mirror the topic in transactions. With `is_probe`, there
    is only one producer, which measures how long the cluster pauses.
    """

    def __init__(
        self,
        *,
        bootstrap_servers: str,
        topic: str,
        partitions: int,
        history: Path,
        log: Path,
        rate_per_s: float,
        observes: bool,
        racks: Sequence[str] = (),
        copies: bool = False,
        is_tuned: bool = True,
        expects_loss: bool = False,
        is_probe: bool = False,
        record_bytes: int = 0,
        clients: Sequence[Spec] = KINDS,
    ) -> None:
        has_both = has_aiokafka() and not is_probe
        self.libraries = (LIBRDKAFKA, AIOKAFKA) if has_both else (LIBRDKAFKA,)
        self._is_probe = is_probe
        self._common: dict[str, Any] = {
            "bootstrap_servers": bootstrap_servers,
            "topic": topic,
            "partitions": partitions,
            "history": str(history),
            "is_tuned": is_tuned,
            "expects_loss": expects_loss,
            "record_bytes": record_bytes,
        }
        self._log = log
        self._copies = copies
        clients = clients[:1] if is_probe else clients
        copiers = COPIERS if copies else ()
        kinds = [
            kind
            for kind in (*clients, *copiers)
            if (has_both or kind.library != AIOKAFKA) and (observes or kind.role != "observer")
        ]
        kinds += (Spec("follower-reader", LIBRDKAFKA, f"rd-{rack}", rack=rack) for rack in racks)
        shares = sum(kind.rate_per_s for kind in kinds)
        self._kinds = [
            dataclasses.replace(kind, rate_per_s=rate_per_s * kind.rate_per_s / shares)
            for kind in kinds
        ]
        self._running: dict[Spec, NodeProcess] = {}
        self._count = 0

    @property
    def librdkafka_groups(self) -> set[str]:
        """The groups that must have committed offsets before the first fault.

        Until then, librdkafka asks the leader where a partition begins. If a former leader answers
        late, it goes back to the beginning once more, which would look like a fault of the cluster.
        """
        members = (kind for kind in self._kinds if kind.role in ("member", COPIER))
        return {kind.group for kind in members if kind.library == LIBRDKAFKA}

    @property
    def readers(self) -> set[str]:
        """The names of the running consumers, as in the history."""
        roles = ("member", "poller")
        return {client.address for kind, client in self._running.items() if kind.role in roles}

    @property
    def processes(self) -> list[Process | None]:
        return [client.process for client in self._running.values()]

    def start(self) -> None:
        for kind in self._kinds:
            self._running[kind] = self._start(kind)

    def replace_all(self) -> None:
        """Kill all clients, and start new ones."""
        self.kill()
        self.start()

    def restart_ended(self) -> list[str]:
        """Restart the clients that exited unexpectedly. Returns a problem for each."""
        problems = []
        for kind, client in list(self._running.items()):
            if client.process is not None and (code := client.process.poll()) is not None:
                problems.append(
                    f"client {client.address} ended unexpectedly with status {code}: "
                    f"{client.last_log_line()}"
                )
                self._running[kind] = self._start(kind)
        return problems

    def stop(self, sleep: Callable[[float], None]) -> list[str]:
        """Stop all clients, and kill those that do not end in time.

        Returns a problem for each of these.
        """
        clients = list(self._running.values())
        self._running = {}
        tell_running((client.process for client in clients), terminate)
        return self._wait(clients, timeout_s=STOP_TIMEOUT_S, sleep=sleep)

    def read_finally(self, sleep: Callable[[float], None]) -> list[str]:
        """Finish mirroring the topic, and then read all partitions with each library.

        Returns a problem for each client that failed.
        """
        problems: list[str] = []
        finals = [kind for kind in FINAL_KINDS if kind.library in self.libraries]
        finals = finals[:1] if self._is_probe else finals
        if self._copies:
            copiers = [kind for kind in LAST_COPIERS if kind.library in self.libraries]
            problems = self._run(copiers, sleep)
            finals += [
                Spec(
                    "final",
                    kind.library,
                    f"{kind.name}-final",
                    topic=copy_topic(self._common["topic"], kind.library),
                )
                for kind in copiers
            ]
        return problems + self._run(finals, sleep)

    def _run(self, kinds: Sequence[Spec], sleep: Callable[[float], None]) -> list[str]:
        """Run clients until they end. Returns a problem for each that failed."""
        return self._wait(
            [self._start(kind) for kind in kinds],
            timeout_s=FINAL_TIMEOUT_S + FINAL_GRACE_S,
            sleep=sleep,
        )

    def kill(self) -> None:
        kill_processes(self.processes)
        self._running.clear()

    def _start(self, kind: Spec) -> NodeProcess:
        self._count += 1
        name = f"{kind.name}.{self._count}"
        common: dict[str, Any] = self._common | ({"topic": kind.topic} if kind.topic else {})
        spec = dataclasses.replace(
            kind, name=name, number=self._count * NUMBERS_PER_CLIENT, **common
        )
        client = self.process_of(spec, self._log)
        client.start(now_s=time.monotonic())
        return client

    def process_of(self, spec: Spec, log: Path) -> NodeProcess:
        """Return the process that runs a client. A subclass can add other libraries."""
        return NodeProcess(self._count, spec.name, ["chaos", "client", spec.to_json()], log)

    def _wait(
        self, clients: Sequence[NodeProcess], *, timeout_s: float, sleep: Callable[[float], None]
    ) -> list[str]:
        """Wait for the clients to end, and kill those that do not. Returns the problems."""
        processes = [client.process for client in clients]
        try:
            wait_for_end(processes, timeout_s=timeout_s, sleep=sleep)
        finally:
            killed = tell_running(processes, lambda process: process.kill())
            wait_for_end(killed, timeout_s=KILLED_WAIT_S)
        problems = []
        for client in clients:
            if client.process in killed:
                problems.append(
                    f"client {client.address} did not end in {timeout_s:.0f} s and was killed"
                )
            elif client.process is not None and client.process.returncode:
                problems.append(
                    f"client {client.address} ended with status {client.process.returncode}; "
                    f"its log is {self._log}"
                )
        return problems
