"""A registry in a thread of this process, for programs that need one while they run.

Importing this module does not load the packages of the extra `registry`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.extras import needed_for, require
from raftlog.clients.connection.session import Session

if TYPE_CHECKING:
    from concurrent.futures import Future

HOST: Final = "127.0.0.1"
PORT_DEFAULT: Final = 8081  # The usual port of schema registries.
STOP_S_MAX: Final = 3.0


def serving_for(session: Session, **options: Any) -> AbstractAsyncContextManager[str]:
    """Return `serving` for the cluster and the login of a session.

    Raises ClientError, RaftlogError.
    """
    require("a schema registry", extra="registry")
    with needed_for("a schema registry", extra="registry"):
        from .serving import serving
    session.reach()
    return serving(session.addresses_text, properties=session.properties, **options)


class EmbeddedRegistry:
    """A registry that runs until `close`. Only this machine reaches its `url`."""

    def __init__(self, session: Session, *, port: int = 0, password: str | None = None) -> None:
        """Return when the registry has read its topic. Raises ClientError, RaftlogError."""
        import asyncio
        from concurrent.futures import Future

        from raftlog.base.system.loops import new_loop

        started: Future[tuple[str, Callable[[], object]]] = Future()

        async def run() -> None:
            loop = asyncio.get_running_loop()
            stopped = asyncio.Event()
            async with serving_for(session, host=HOST, port=port, password=password) as url:
                started.set_result((url, lambda: loop.call_soon_threadsafe(stopped.set)))
                await stopped.wait()

        def work() -> None:
            try:
                with asyncio.Runner(loop_factory=new_loop) as runner:
                    runner.run(run())
            except Exception as error:
                if started.done():
                    raise
                started.set_exception(error)

        self._thread = threading.Thread(target=work, name="registry", daemon=True)
        self._thread.start()
        self.url, self._stop = started.result()

    def close(self) -> None:
        self._stop()
        self._thread.join(STOP_S_MAX)


class LazyRegistry:
    """A registry that its first user starts, while the others wait.

    It has no lock. One that is older than gevent's patch would block all greenlets.
    """

    def __init__(self) -> None:
        self._starts: dict[None, Future[EmbeddedRegistry | None]] = {}  # `setdefault` is atomic.

    def url(self, session: Session, *, port: int = 0) -> str:
        """Raises ClientError, RaftlogError. After a failure, the next user tries again."""
        from concurrent.futures import Future

        while True:
            own: Future[EmbeddedRegistry | None] = Future()
            started = None
            try:
                if (start := self._starts.setdefault(None, own)) is own:
                    started = EmbeddedRegistry(session, port=port)
            finally:
                if started is None and self._starts.get(None) is own:
                    self._starts.clear()
                own.set_result(started)
            if registry := start.result():
                return registry.url

    def close(self) -> None:
        if (start := self._starts.get(None)) and (registry := start.result()):
            registry.close()


# The registries of this process, by bootstrap servers and client properties file.
_shared: Final[dict[tuple[str, Path | None], LazyRegistry]] = {}


def start_registry(session: Session, *, port: int = 0) -> str:
    """Return the URL of this process's registry for a cluster, and start it if there is none.

    It runs until the enclosing `stopping_registries` ends, or else until the process ends.
    Raises ClientError, RaftlogError.
    """
    key = session.bootstrap_servers, session.config
    return _shared.setdefault(key, LazyRegistry()).url(session, port=port)


@contextmanager
def stopping_registries() -> Iterator[None]:
    """On exit, stop the registries that `start_registry` started inside the `with` block."""
    before = set(_shared)
    try:
        yield
    finally:
        for key in set(_shared) - before:
            _shared.pop(key).close()
