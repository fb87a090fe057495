"""Runs the console's server until Ctrl-C."""

from __future__ import annotations

import asyncio
import gc
import os
import socket
import threading
import time
import webbrowser
from typing import Final

import uvicorn
from starlette.applications import Starlette

from raftlog.base.system.loops import new_fast_loop
from raftlog.clients.registry.web import server_config

from .page import environment

CONNECTIONS_MAX: Final = 200
CLOSING_S_MAX: Final = 2
# The metadata of 10,000 topics has so many objects that, with Python's default thresholds, garbage
# collection takes a fifth of the time.
GC_THRESHOLDS: Final = (20_000, 20, 50)


class Server(uvicorn.Server):
    """The HTTP server of the console.

    It opens the address `opens` in the browser as soon as it listens. With `idle_s`, it stops after
    that time without a request, or when its parent process has ended.
    """

    opens: str | None = None
    idle_s: float | None = None

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self._parent = os.getppid()
        self._requests = 0
        self._used_s = time.monotonic()

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        if self.opens is not None:
            threading.Thread(target=webbrowser.open, args=(self.opens,), daemon=True).start()

    async def on_tick(self, counter: int) -> bool:
        """Called ten times a second. Returns True to end."""
        if self.server_state.total_requests != self._requests:
            self._requests = self.server_state.total_requests
            self._used_s = time.monotonic()
        is_unused = self.idle_s is not None and (
            time.monotonic() - self._used_s > self.idle_s or os.getppid() != self._parent
        )
        return await super().on_tick(counter) or is_unused


def make_server(app: Starlette) -> Server:
    return Server(
        server_config(
            app, closing_s=CLOSING_S_MAX, log_level="critical", limit_concurrency=CONNECTIONS_MAX
        )
    )


def serve(
    app: Starlette,
    listener: socket.socket,
    *,
    opens: str | None = None,
    idle_s: float | None = None,
) -> None:
    """Serve until SIGINT or SIGTERM, or until there was no request for `idle_s`.

    `opens` is the address to open in the browser.
    """
    # Compile it while the browser starts. It would be a third of the work for a large first map.
    environment().get_template("pages/pipeline.html")
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    server = make_server(app)
    server.opens = opens
    server.idle_s = idle_s
    with asyncio.Runner(loop_factory=new_fast_loop) as runner:
        runner.run(server.serve(sockets=[listener]))
