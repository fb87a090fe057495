"""A stalled event loop is measured, and a stalled broker sends its clients away."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftlog.base.config.loading import load
from raftlog.base.system import sockets
from raftlog.base.system.threads import waits_in_call
from raftlog.node.core.metadata.features import PROBES_FEATURE
from raftlog.node.network.listener import Listener, OsNetwork
from raftlog.node.network.names import Names
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.server import stall_guard, stall_watch
from raftlog.node.server.metrics.loop_watch import LoopWatch
from raftlog.node.server.stall_guard import StallGuard, send_clients_away
from raftlog.node.server.stall_watch import StallWatch
from tests.waiting import WAIT_S, eventually, until

uvloop = pytest.importorskip("uvloop")
LOOPS = {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
HOST = "127.0.0.1"
SETTINGS = load(
    "node.id=1\ncontroller.quorum.voters=1@127.0.0.1:1\nlog.dirs=unused\n"
    "listeners=PLAINTEXT://127.0.0.1:0,CONTROLLER://127.0.0.1:1\n"
)
REQUEST = bytes.fromhex("0000000a 0012 0000 00000001 0000")  # ApiVersions.


@pytest.fixture(params=LOOPS)
def runner(request: pytest.FixtureRequest) -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=LOOPS[request.param]) as created:
        yield created


class NotingGuard:
    """Stands for the StallGuard. It logs a line when it begins."""

    def __init__(self) -> None:
        self.has_begun = threading.Event()
        self.has_ended = threading.Event()

    async def run(self, *, is_stalled: Callable[[], bool]) -> None:
        assert is_stalled()
        logging.getLogger("raftlog.node.server").warning("the guard has begun")
        self.has_begun.set()
        try:
            await asyncio.Event().wait()
        finally:
            self.has_ended.set()


def test_a_wait_is_counted_named_and_guarded_while_the_log_is_locked(
    runner: asyncio.Runner, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stall_watch, "describe", lambda frame: frame.f_code.co_name)
    guard: Any = NotingGuard()

    def write_to_hung_log() -> None:
        with caplog.handler.lock:  # type: ignore[union-attr]
            while not guard.has_begun.is_set():
                time.sleep(0.1)

    async def stall() -> LoopWatch:
        watch = LoopWatch(asyncio.get_running_loop())
        with StallWatch(watch, guard):
            write_to_hung_log()
            await until(lambda: guard.has_ended.is_set() and "guard has begun" in caplog.text)
        return watch

    watch = runner.run(stall())
    assert watch.waited_s >= 0.5
    assert watch.longest_s == 0
    assert "mostly in write_to_hung_log" in caplog.text


def test_a_pause_of_the_whole_process_is_no_stall(monkeypatch: pytest.MonkeyPatch) -> None:
    readings: list[float] = []

    def after_a_pause() -> float:
        readings.append(60.0 * len(readings))
        return readings[-1]

    clocks = SimpleNamespace(monotonic=after_a_pause, process_time=time.process_time)
    monkeypatch.setattr(stall_watch, "time", clocks)
    monkeypatch.setattr(stall_watch, "_TICK_S", 0.001)
    guard: Any = NotingGuard()

    async def pause() -> LoopWatch:
        watch = LoopWatch(asyncio.get_running_loop())
        with StallWatch(watch, guard):
            eventually(lambda: len(readings) > 20)
            await asyncio.sleep(0)
        return watch

    assert asyncio.run(pause()).waited_s == 0
    assert not guard.has_begun.is_set()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the state of a thread")
def test_a_runnable_thread_does_not_wait_in_a_call() -> None:
    assert not waits_in_call(threading.get_native_id(), cpu_share=0)
    ended = threading.Event()
    sleeper = threading.Thread(target=ended.wait)
    sleeper.start()
    try:
        eventually(lambda: waits_in_call(sleeper.native_id or 0, cpu_share=1))
    finally:
        ended.set()


def response_to(client: socket.socket) -> bytes:
    """Return the next bytes, or none if the connection has ended."""
    with contextlib.suppress(ConnectionError):
        return client.recv(100)
    return b""


def ask(port: int) -> bytes:
    with contextlib.suppress(ConnectionError), sockets.connect(HOST, port, timeout_s=WAIT_S) as new:
        new.sendall(REQUEST)
        return response_to(new)
    return b""


def test_clients_are_sent_away_without_responses_until_the_loop_runs(
    runner: asyncio.Runner, caplog: pytest.LogCaptureFixture
) -> None:
    async def stall() -> None:
        listener = Listener(
            OsNetwork(), HOST, 0, lambda *_: [b"ok"], listener_name="PLAINTEXT", settings=SETTINGS
        )
        await listener.start()
        woken = threading.Event()
        sending = send_clients_away([listener], is_stalled=lambda: not woken.is_set())
        guard = threading.Thread(target=asyncio.run, args=(sending,), daemon=True)
        with sockets.connect(HOST, listener.port, timeout_s=WAIT_S) as client:
            await until(lambda: listener.connections)
            # The loop does not turn from here on.
            client.sendall(REQUEST)
            guard.start()
            assert response_to(client) == b""
            assert ask(listener.port) == b""
            woken.set()
            await until(lambda: not listener.connections)
            assert response_to(client) == b""
        assert (await asyncio.to_thread(ask, listener.port)).endswith(b"ok")
        guard.join()
        await listener.close()

    runner.run(stall())
    assert [record.name for record in caplog.records] == [stall_guard.__name__]


@pytest.mark.skipif(sys.platform == "win32", reason="dup2 takes no sockets there")
def test_a_reused_descriptor_is_left_alone(tmp_path: Path) -> None:
    with (
        socket.create_server((HOST, 0)) as server,
        socket.create_connection(server.getsockname()) as client,
        server.accept()[0] as accepted,
        (tmp_path / "file").open("w") as file,
    ):
        _, port = server.getsockname()
        peer = client.getsockname()

        def copy() -> socket.socket | None:
            return sockets.duplicate(accepted.fileno(), port=port, is_peer=lambda at: at == peer)

        first = copy()
        assert first is not None
        with first:
            for other in (client, server, file):
                os.dup2(other.fileno(), accepted.fileno())
                assert copy() is None
                assert os.path.sameopenfile(other.fileno(), accepted.fileno())


@pytest.mark.parametrize(
    ("answers", "is_sent_away"),
    [
        ({}, False),
        ({2: None, 3: None}, False),
        ({2: 99, 3: None}, False),
        ({2: None, 3: 101}, True),
        ({2: 100, 3: None}, True),
    ],
    ids=["alone", "no evidence", "an earlier fencing", "one peer is gone", "its own fencing"],
)
def test_only_current_evidence_of_a_peer_sends_clients_away(
    answers: dict[int, int | None], is_sent_away: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`answers` has the metadata offset at which each peer says that broker 1 is fenced."""

    def prober(*_: object, peer_id: int, on_fenced: Callable[[int], None], **__: object) -> Any:
        offset = answers[peer_id]
        return SimpleNamespace(
            probe=lambda **_: offset is None or on_fenced(offset), disconnect=lambda: None
        )

    monkeypatch.setattr(stall_guard, "Prober", prober)
    brokers = {
        node_id: SimpleNamespace(
            node_id=node_id,
            machine=node_id,
            fenced=False,
            features={PROBES_FEATURE},
            endpoints={"PLAINTEXT": SimpleNamespace(host=HOST, port=0)},
        )
        for node_id in (1, *answers)
    }
    replicas = SimpleNamespace(login=PeerLogin(SETTINGS, "PLAINTEXT"))
    node: Any = SimpleNamespace(
        settings=SETTINGS,
        image=SimpleNamespace(offset=100, brokers=brokers),
        broker=SimpleNamespace(is_serving=True, replicas=replicas, listeners={}),
    )
    sent_away = []

    async def note(*_: object, **__: object) -> None:
        sent_away.append(True)

    monkeypatch.setattr(stall_guard, "send_clients_away", note)

    async def guard() -> None:
        task = asyncio.create_task(StallGuard(node, Names()).run(is_stalled=lambda: True))
        for _ in range(10):
            await asyncio.sleep(0)
        assert task.done() == is_sent_away
        task.cancel()

    asyncio.run(guard())
    assert bool(sent_away) == is_sent_away
