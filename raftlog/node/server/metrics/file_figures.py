"""The metrics that come from a node's file systems: free space, and the expiry of certificates.

They are read off the event loop. A scrape waits only briefly, and otherwise gets the last values,
so a node whose disk hangs still serves its metrics.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import METRICS_LISTENER, Settings
from raftlog.base.config.security import SecuritySettings
from raftlog.base.environment import Files, Space
from raftlog.base.errors import ConfigError, StorageError
from raftlog.node.core.margin import margin_bytes_of
from raftlog.node.network.security.certificates import tls_sources
from raftlog.node.server.own_certificate import expiry_s_of

WAIT_S_MAX: Final = 0.5


class FileFigures:
    """Measures at each scrape. Each directory and listener has at most one reading under way."""

    def __init__(
        self, settings: Callable[[], Settings], files: Files, background: BackgroundTasks
    ) -> None:
        self._settings = settings
        self._files = files
        self._background = background
        self._readings: dict[tuple[str, str], asyncio.Future[None]] = {}
        self._spaces: dict[str, Space] = {}
        self._expiries_s: dict[str, float] = {}
        self._read_sources: dict[str, tuple[object, ...]] = {}

    async def measure(self) -> None:
        settings = self._settings()
        for path in _directories(settings):
            self._begin(("directory", path), partial(self._read_space, path))
        for listener in _tls_listeners(settings):
            own = settings.for_listener(listener)
            self._begin(("listener", listener), partial(self._read_expiry, listener, own))
        await asyncio.wait(self._readings.values(), timeout=WAIT_S_MAX)

    def _begin(self, key: tuple[str, str], read: Callable[[], Coroutine[Any, Any, None]]) -> None:
        if key not in self._readings or self._readings[key].done():
            self._readings[key] = self._background.spawn(read())

    async def _read_space(self, path: str) -> None:
        try:
            self._spaces[path] = await self._files.space_later(path)
        except StorageError:
            self._spaces.pop(path, None)

    async def _read_expiry(self, listener: str, settings: SecuritySettings) -> None:
        loop = asyncio.get_running_loop()
        sources = await loop.run_in_executor(None, tls_sources, settings)
        if sources == self._read_sources.get(listener):
            return
        # While new files can't be used, the listener keeps its old certificate, and so does this.
        with contextlib.suppress(ConfigError, OSError):
            expiry_s = await loop.run_in_executor(None, expiry_s_of, settings)
            self._read_sources[listener] = sources
            if expiry_s is not None:
                self._expiries_s[listener] = expiry_s

    def families(self) -> list[Any]:
        """Return the last values as prometheus_client's families."""
        from prometheus_client.core import GaugeMetricFamily

        of_directory = partial(GaugeMetricFamily, labels=["directory"])
        free = of_directory(
            "kafka_log_directory_free_bytes",
            "Free space on the disk of this directory of logs or metadata.",
        )
        size = of_directory("kafka_log_directory_size_bytes", "Size of the disk of this directory.")
        margin = of_directory(
            "kafka_log_directory_min_free_bytes",
            "With less free space than this in a log directory, a broker refuses producers.",
        )
        for path, (total_bytes, free_bytes, _) in self._spaces.items():
            free.add_metric([path], free_bytes)
            size.add_metric([path], total_bytes)
            margin.add_metric([path], margin_bytes_of(self._settings(), total_bytes))

        expiry = GaugeMetricFamily(
            "kafka_server_certificate_expiry_timestamp_seconds",
            "When the certificate of this listener expires, or its authority if that is sooner.",
            labels=["listener"],
        )
        for listener, expiry_s in self._expiries_s.items():
            expiry.add_metric([listener], expiry_s)
        return [free, size, margin, expiry]


def _directories(settings: Settings) -> list[str]:
    of_logs = settings.log_dirs if settings.is_broker else ()
    return list(dict.fromkeys((*of_logs, settings.metadata_directory)))


def _tls_listeners(settings: Settings) -> list[str]:
    listeners = (*(endpoint.listener for endpoint in settings.endpoints), METRICS_LISTENER)
    return [listener for listener in listeners if settings.protocol_of(listener).has_tls]
