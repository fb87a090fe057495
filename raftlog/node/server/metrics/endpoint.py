"""Serves the metrics of a node in Prometheus' format on `metrics.listener`.

The values are read at each scrape, on the event loop and in slices, so they cost nearly nothing
between scrapes. A thread formats them as text. The names follow Kafka's.
"""

from __future__ import annotations

import asyncio
import importlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.slices import SliceScheduler
from raftlog.node.server.metrics.families import Node, families
from raftlog.node.server.metrics.file_figures import FileFigures
from raftlog.node.server.metrics.scrapes import ScrapeListener

SCRAPES_WAITING_MAX: Final = 8  # Requests that wait for their answer. Further ones are refused.


class MetricsServer:
    """Answers HTTP requests with the metrics, then closes the connection."""

    def __init__(
        self, node: Node, settings: Callable[[], Settings], environment: Environment
    ) -> None:
        """`settings` returns those in force. Raises ConfigError if the listener's are wrong."""
        self._node = node
        self._listener = ScrapeListener(
            settings(), environment.network, self._answer, slots=environment.connection_slots
        )
        self._registry: Any = None
        self._slices = SliceScheduler(environment.clock)
        self._families: list[Any] = []
        self._render_lock = asyncio.Lock()
        self._scrapes_waiting = 0
        self._background = BackgroundTasks()
        self._file_figures = FileFigures(settings, environment.files, self._background)
        # A thread of its own, because a hung disk may block all threads of the loop's executor. It
        # starts with the first scrape.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="raftlog-metrics")

    async def start(self) -> None:
        """Open the port. Raises RaftlogError if the address can't be used."""
        await self._listener.start()

    async def _create_registry(self) -> None:
        """Load Prometheus' library at the first request, because that takes 100 ms."""
        await asyncio.get_running_loop().run_in_executor(
            self._thread, importlib.import_module, "prometheus_client"
        )
        from prometheus_client import (
            CollectorRegistry,
            GCCollector,
            PlatformCollector,
            ProcessCollector,
        )

        self._registry = CollectorRegistry(auto_describe=False)
        ProcessCollector(registry=self._registry)
        PlatformCollector(registry=self._registry)
        GCCollector(registry=self._registry)
        self._registry.register(self)

    def collect(self) -> list[Any]:
        """Return the families that `render` has read. Called by prometheus_client, in a thread."""
        return self._families

    async def render(self) -> bytes:
        """Read all metrics, and return them in Prometheus' text format."""
        # One scrape at a time, because `_families` must not change while the thread formats it.
        async with self._render_lock:
            if self._registry is None:
                await self._create_registry()
            from prometheus_client import generate_latest

            await self._file_figures.measure()
            self._families = await self._slices.run(families(self._node))
            self._families += self._file_figures.families()
            text: bytes = await asyncio.get_running_loop().run_in_executor(
                self._thread, generate_latest, self._registry
            )
            return text

    def _answer(self, transport: asyncio.Transport) -> None:
        if self._scrapes_waiting >= SCRAPES_WAITING_MAX:
            transport.close()
            return
        self._background.spawn(self._send(transport))

    async def _send(self, transport: asyncio.Transport) -> None:
        self._scrapes_waiting += 1
        try:
            body = await self.render()
        finally:
            self._scrapes_waiting -= 1
        kind = "text/plain; version=0.0.4; charset=utf-8"
        head = (
            f"HTTP/1.1 200 OK\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\n"
            "Connection: close\r\n\r\n"
        )
        transport.write(head.encode() + body)
        transport.close()

    async def close(self) -> None:
        await self._listener.close()
        self._background.cancel()
        await self._background.wait()
        self._thread.shutdown(wait=False)
