"""The services that `raftlog up` starts when the cluster is ready.

They are the console, the schema registry, the jobs, the reassignment of partitions to new nodes,
and the build of the compiled modules.
"""

from __future__ import annotations

import contextlib
import queue
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftlog.base.errors import ConfigError, RaftlogError
from raftlog.base.extras import require
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.clients.records.schemas.registry_access import LOCAL
from raftlog.clients.registry.embedded import EmbeddedRegistry

from .added_nodes import Spreading
from .background_build import BackgroundBuild
from .local_jobs import JOBS_FILE, LocalJobs
from .running import write_services

if TYPE_CHECKING:
    from .lazy_console import LazyConsole

CONSOLE: Final = "console"
REGISTRY: Final = "schema registry"
JOBS: Final = "jobs"
REGISTRY_PAUSE_S: Final = 5.0  # Between two attempts to start the registry.


def without_keys(services: Mapping[str, str], directory: Path) -> dict[str, str]:
    """Return the addresses for a log that others can read. The console's key is a login."""
    address, _, key = services.get(CONSOLE, "").partition("?")
    if not key:
        return dict(services)
    status = shell_command("raftlog", "status", "--dir", directory)
    return {**services, CONSOLE: f"{address} (`{status}` shows the address with its key)"}


class SideServices:
    def __init__(
        self,
        directory: Path,
        *,
        console_port: int | None,
        registry_port: int | None,
        has_new_nodes: bool,
        grows_replication: bool = False,
        compiles: bool = False,
    ) -> None:
        """`directory` is the cluster's directory. A service whose port is None does not run."""
        self._directory = directory
        self._console_port = console_port
        self._registry_port = registry_port
        self._has_new_nodes = has_new_nodes
        self._grows_replication = grows_replication
        self._compiles = compiles
        self._build: BackgroundBuild | None = None
        self._console: LazyConsole | None = None
        self._registry: EmbeddedRegistry | None = None
        self._spreading: Spreading | None = None
        self._jobs = LocalJobs(directory)
        self._addresses: dict[str, str] = {}
        self._late_registries: queue.SimpleQueue[EmbeddedRegistry] = queue.SimpleQueue()
        self._is_closed = threading.Event()

    def start(self, servers: str, config: Path | None) -> dict[str, str]:
        """Start the services. Return the address of each, or the reason why it does not run.

        `config` has the client properties for a cluster that needs a login.
        """
        found = {}
        registry = None
        if self._registry_port is not None:
            session = Session(servers, config=config)
            try:
                self._registry = EmbeddedRegistry(session, port=self._registry_port)
                url = found[REGISTRY] = self._registry.url
                # For a protected cluster, the console starts its own registry with the login.
                registry = url if config is None else LOCAL
            except (ClientError, RaftlogError) as error:
                found[REGISTRY] = f"could not start: {error}"
                arguments = (session, self._registry_port)
                threading.Thread(
                    target=self._retry_registry, args=arguments, name="registry-retry", daemon=True
                ).start()
        if self._console_port is not None:
            from .lazy_console import open_lazily

            try:
                require("it", extra="console")
                self._console = open_lazily(
                    servers, port=self._console_port, config=config, registry=registry
                )
            except ConfigError as error:
                found[CONSOLE] = f"could not start: {error}"
            if self._console is not None:
                found = {CONSOLE: self._console.address, **found}
        self._jobs.start(servers, config)
        if self._jobs.is_wanted:
            found[JOBS] = self._jobs_address()
        if self._has_new_nodes:
            self._spreading = Spreading(
                servers, config=config, grows_replication=self._grows_replication
            )
            self._spreading.start()
        if self._compiles:
            self._build = BackgroundBuild()
        write_services(self._directory, found)
        self._addresses = found
        return found

    def _jobs_address(self) -> str:
        return f"{self._directory / JOBS_FILE}, with the log {self._jobs.log_path}"

    def _announce(self, service: str, address: str) -> tuple[str, str]:
        """Store the address of a service that has started late, and return its event."""
        self._addresses = self._addresses | {service: address}
        write_services(self._directory, self._addresses)
        return "service", f"{service}: {address}"

    def _retry_registry(self, session: Session, port: int) -> None:
        """Try until the registry starts. After a boot, its topic may get a leader only later."""
        while not self._is_closed.wait(REGISTRY_PAUSE_S):
            with contextlib.suppress(ClientError, RaftlogError):
                self._late_registries.put(EmbeddedRegistry(session, port=port))
                return

    def tick(self) -> Iterator[tuple[str, str]]:
        """Start what is due, and yield the kind and the text of each event. Call this often."""
        if not self._late_registries.empty():
            self._registry = self._late_registries.get()
            yield self._announce(REGISTRY, self._registry.url)
        if (problem := self._jobs.tick()) is not None:
            yield JOBS, problem
        if self._jobs.is_wanted and JOBS not in self._addresses:
            yield self._announce(JOBS, self._jobs_address())
        if self._console is not None:
            self._console.tick()
        while self._spreading is not None and not self._spreading.events.empty():
            yield self._spreading.events.get()
        while self._build is not None and not self._build.events.empty():
            yield self._build.events.get()

    def close(self, *, impatient: Callable[[], bool] = lambda: False) -> None:
        self._is_closed.set()
        if self._build is not None:
            self._build.close()
        self._jobs.close(impatient=impatient)
        if self._console is not None:
            self._console.close()
        if self._registry is not None:
            self._registry.close()
