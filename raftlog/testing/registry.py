"""The schema registry of a test's cluster.

It runs in the cluster's thread, from its first use to the end of the cluster.
"""

from __future__ import annotations

import threading
from contextlib import AsyncExitStack

from raftlog.base.extras import needed_for, require
from raftlog.testing.host.running import RunningCluster


class ClusterRegistry:
    """Starts the registry on first use, and closes it with the cluster."""

    def __init__(self, cluster: RunningCluster) -> None:
        self._cluster = cluster
        self._stack = AsyncExitStack()
        self._url = ""
        self._start_lock = threading.Lock()

    def url(self) -> str:
        """Start the registry if it does not run yet, and return its address.

        Raises RaftlogError.
        """
        require("the schema registry", extra="registry")
        with needed_for("the schema registry", extra="registry"):
            from raftlog.clients.registry.serving import serving
        with self._start_lock:
            if not self._url:
                self._url = self._cluster.call(
                    self._stack.enter_async_context(serving(self._cluster.bootstrap_servers))
                )
            return self._url

    def close(self) -> None:
        if self._url:
            self._cluster.call(self._stack.aclose())
