"""Runs a node as a process: event loop, signals, limits, logging and exit status."""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import ipaddress
import json
import logging
import os
import random
import signal
import socket
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftlog.base import compiled
from raftlog.base.ids import LOCAL_CLUSTER_VARIABLE
from raftlog.base.system import descriptors
from raftlog.base.system.garbage import long_lived_objects
from raftlog.base.system.loops import new_fast_loop, on_stop_signals
from raftlog.base.system.memory import keep_heap_trimmed, release_large_buffers
from raftlog.base.system.memory_share import MemoryShare
from raftlog.base.system.signals import HAS_CPU_TIMER
from raftlog.base.text.log_lines import EscapingFormatter, one_line
from raftlog.base.text.passwords import without_passwords
from raftlog.base.text.properties import read_text
from raftlog.base.version import RELEASE
from raftlog.node.quorum.engine.no_cipher import leave_out_cipher
from raftlog.node.server.log_file import STANDARD_ERROR, LogFile
from raftlog.node.server.metrics.loop_watch import LoopWatch, TurnWatch
from raftlog.node.server.service.managed import ManagedNode, ServiceOptions

if TYPE_CHECKING:
    from raftlog.base.config.node import Settings
    from raftlog.node.server.node import Node
    from raftlog.node.server.own_certificate import Flaw

EXIT_OK: Final = 0
EXIT_FAILED: Final = 1  # The node could not start, or it failed.
# The configuration is wrong. Under systemd, this is the status of all failures that a restart can't
# fix.
EXIT_USAGE: Final = 2

# Garbage collection holds the event loop for 1 to 4 ms per 10,000 objects. These thresholds keep
# the first two generations small, and collections of the third, which looks at all objects, rare.
# Reference counts free nearly everything anyway.
GC_THRESHOLDS: Final = (4_000, 1, 12_000)

# Larger buffers stay out of the heap. A follower's responses are smaller, and reuse their pages.
LARGE_BUFFER_BYTES: Final = 11 * 2**20

# When `raftlog up` is killed, its nodes get the same signal several times. Repeats within this time
# do not count as a second signal.
SIGNAL_REPEAT_S: Final = 0.5

# Time for threads to end after the node has stopped. A thread may still wait, for example for a DNS
# lookup.
ENDING_TIMEOUT_S: Final = 3.0

NO_SERVICE: Final = ServiceOptions()
# Error messages have this in place of the file's name if the node has no file.
WITHOUT_FILE: Final = "the RAFTLOG_… variables"

DENIALS_FILE: Final = "authorizer.log"  # In the data directory.
# At this size, a new file begins. One old file is kept.
DENIALS_BYTES_MAX: Final = 10 * 1024 * 1024

logger = logging.getLogger("raftlog")


def main(
    config: Path | str | None,
    *,
    overrides: Mapping[str, str] | None = None,
    cluster_id: str | None = None,
    log_path: Path | None = None,
    service: ServiceOptions = NO_SERVICE,
) -> int:
    """Run a node with the settings of a .properties file, RAFTLOG_… variables and `overrides`.

    Return the exit status. If the node can't run, stderr gets one line that says why. Once its
    settings are accepted, all output goes to `log_path` if that is given.
    """
    try:
        text = "" if config is None else read_text(config)
    except OSError as error:
        return _print_file_error(config, error)
    except ValueError as error:
        return _print_error(str(error), EXIT_USAGE)
    from raftlog.base.config.loading import load
    from raftlog.base.errors import ConfigError

    host_name = None
    if config is None:
        host_name = socket.gethostname()
        config = WITHOUT_FILE
    try:
        settings = load(text, environ=os.environ, overrides=overrides, host_name=host_name)
    except ConfigError as error:
        problem = str(error)
        if host_name is None:  # There is a file, so say which source has the mistake.
            problem = f"{_source(problem, config, text, overrides)}: {problem}"
        return _print_error(problem, EXIT_USAGE)

    if exposure := _exposure_problem(settings):
        return _print_error(f"{config}: {exposure}", EXIT_USAGE)
    # Every protocol except PLAINTEXT, which is 0, has TLS or SASL.
    if any(settings.protocol_of(end.listener) for end in settings.endpoints):
        _import_logins()
    flaws = _flaws_of_certificates(settings, Path(config))
    if fatal := next((flaw for flaw in flaws if flaw.stops_node), None):
        return _print_error(f"{config}: {fatal}", EXIT_USAGE)

    try:
        log_file = None if log_path is None else LogFile(log_path)
    except OSError as error:
        return _print_file_error(log_path, error)
    set_up_logging(settings.node_id, log_file, first_line=f"starting {RELEASE}")
    for flaw in flaws:
        logger.warning("%s", flaw)
    return run(settings, cluster_id, service)


def _source(
    problem: str, config: Path | str, text: str, overrides: Mapping[str, str] | None
) -> str:
    """Return where a mistake in the settings is: in `--set`, in a variable, or in the file.

    The settings are loaded again without each source in turn. A source has the mistake if the
    problem changes or disappears without it.
    """
    from raftlog.base.config.loading import load
    from raftlog.base.errors import ConfigError

    without_source: dict[str, dict[str, Any]] = {
        "--set": {"environ": os.environ},
        "a RAFTLOG_… variable": {"overrides": overrides},
    }
    for source, settings in without_source.items():
        try:
            load(text, **settings)
        except ConfigError as error:
            if str(error) == problem:
                continue
        return source
    return str(config)


def _exposure_problem(settings: Settings) -> str | None:
    """Return why the node must not open its listeners, or None if they are safe or allowed."""
    exposed = [] if settings.allow_insecure_listeners else exposed_addresses(settings)
    if not exposed:
        return None
    return (
        f"everybody who can reach {' and '.join(exposed)} would have access. "
        "Protect it (see `raftlog quorum init --secure`), "
        "listen on 127.0.0.1, or allow it with --insecure or allow.insecure.listeners=true"
    )


def _flaws_of_certificates(settings: Settings, config: Path) -> list[Flaw]:
    if not any(settings.protocol_of(end.listener).has_tls for end in settings.endpoints):
        return []
    from raftlog.node.server.own_certificate import flaws_of

    return flaws_of(settings, config, now_s=time.time())


def _import_logins() -> None:
    """Import the libraries that logins and certificates may need.

    Importing them later would block the event loop for 100 ms.
    """
    # They are optional (the extra `all`). A listener that needs them reports their absence.
    with suppress(ModuleNotFoundError):
        import raftlog.node.network.security.tokens  # noqa: F401


def exposed_addresses(settings: Settings) -> list[str]:
    """Return the addresses that other machines can reach without a login, including the metrics."""
    from raftlog.base.config.node import METRICS_LISTENER
    from raftlog.node.server.own_name import loopback_listeners

    without_login = [
        (end.listener, str(end), end.host)
        for end in settings.endpoints
        if not settings.for_listener(end.listener).needs_login(end.listener)
    ]
    metrics = settings.metrics_listener
    if metrics and not settings.for_listener(METRICS_LISTENER).needs_login(METRICS_LISTENER):
        metrics_host, _, _ = metrics.rpartition(":")
        without_login.append((METRICS_LISTENER, f"the metrics at {metrics}", metrics_host))
    if not without_login:
        return []
    beyond_loopback = {each.name for each in loopback_listeners(settings) if each.is_for_nodes}
    return [
        address
        for listener, address, host in without_login
        if listener in beyond_loopback or not _is_loopback(host.strip("[]"))
    ]


def _bindings(settings: Settings) -> dict[tuple[str, int], tuple[str, ...]]:
    """Return and log where the node listens in place of its machine's own name.

    Raises RaftlogError if the other nodes could never reach it.
    """
    from raftlog.base.errors import RaftlogError
    from raftlog.node.server.own_name import loopback_listeners

    hidden = loopback_listeners(settings)
    for each in hidden:
        # After a power cut, a machine may be up before its network or its name server.
        if each.is_for_nodes and not each.addresses:
            raise RaftlogError(
                f"listener {each.name}: {each.host} is {each.loopback} on this machine, and there "
                "is no address or route for any other controller. Start the node again when there "
                f"is one, or give {each.host} this machine's network address in /etc/hosts"
            )
        logger.log(logging.INFO if each.addresses else logging.WARNING, "%s", each)
    return {(each.host, each.port): each.addresses for each in hidden if each.addresses}


def _is_loopback(host: str) -> bool:
    """True if all addresses of a host are loopback addresses.

    An empty host stands for all addresses of this machine.
    """
    try:
        found = socket.getaddrinfo(host, None) if host else []
    except OSError:
        return False
    # An IPv6 address may end in a zone, such as %eth0.
    addresses = (str(address).partition("%")[0] for *_, (address, *_) in found)
    return bool(found) and all(ipaddress.ip_address(each).is_loopback for each in addresses)


def run(
    settings: Settings, cluster_id: str | None = None, service: ServiceOptions = NO_SERVICE
) -> int:
    """Run a node until SIGTERM or SIGINT, which stop it cleanly.

    A second signal ends it at once. Return the exit status.
    """
    from raftlog.base.errors import ConfigError, FileUnavailable, RaftlogError, WrongDirectory

    for name, placeholder in settings.placeholders():
        logger.warning(
            "the value of %s has %s, which is not replaced: "
            "use a RAFTLOG_… variable for this setting",
            name,
            placeholder,
        )
    log_denials(Path(settings.data_directory) / DENIALS_FILE)
    if (build := compiled.used_build()) is not None:
        what = "the small build" if compiled.is_small(build) else "the compiled modules"
        logger.info("using %s in %s", what, build)
    elif compiled.is_expected():
        problem = (
            "are missing, outdated, damaged, for another system, or not readable for this user"
        )
        place = compiled.expected_in()
        is_shipped = place != compiled.home()
        fix = "install the wheel again" if is_shipped else "run `python -m raftlog.compile`"
        logger.warning(
            "the compiled modules in %s %s, so this node runs the source; %s", place, problem, fix
        )
    # A watchdog ends a node that hangs with SIGABRT. The log then has the stack of each thread.
    faulthandler.enable(STANDARD_ERROR)
    leave_out_cipher()
    descriptors.raise_limit()  # Every partition and connection needs file descriptors.
    gc.set_threshold(*GC_THRESHOLDS)
    keep_heap_trimmed()
    release_large_buffers(LARGE_BUFFER_BYTES)
    try:
        with asyncio.Runner(loop_factory=new_fast_loop) as runner:
            return runner.run(_serve(settings, cluster_id, service))
    except RaftlogError as error:
        may_pass = isinstance(error, FileUnavailable)
        is_permanent = isinstance(error, (ConfigError, WrongDirectory)) and not may_pass
        status = EXIT_USAGE if service.notifies and is_permanent else EXIT_FAILED
        return _print_error(str(error), status, service)
    except KeyboardInterrupt:
        return EXIT_OK
    except Exception as error:
        logger.debug("traceback", exc_info=error)
        return _print_error(f"{type(error).__name__}: {error}", EXIT_FAILED, service)


async def _serve(settings: Settings, cluster_id: str | None, service: ServiceOptions) -> int:
    # Imported only after the settings were checked, because these imports take most of the start.
    with long_lived_objects():
        from raftlog.base.environment import Environment, SystemClock
        from raftlog.node.network.names import Names
        from raftlog.node.network.node_network import NodeNetwork
        from raftlog.node.server.node import Node
        from raftlog.node.server.open_files import reserve_descriptors
        from raftlog.node.server.stall_guard import StallGuard
        from raftlog.node.server.stall_watch import StallWatch
        from raftlog.node.storage.disk.files import OsFiles

    names = Names()
    environment = Environment(
        clock=SystemClock(),
        random=random.Random(),
        files=OsFiles(),
        network=NodeNetwork(names, _bindings(settings)),
        connection_slots=reserve_descriptors(),
        expect_hosts=names.expect,
        memory_bytes=MemoryShare().size_bytes if settings.is_broker else None,
    )
    with LoopWatch(asyncio.get_running_loop()) as loop_watch:
        node = Node(
            settings,
            environment,
            cluster_id=cluster_id,
            loop_watch=loop_watch if HAS_CPU_TIMER else None,
            is_local=LOCAL_CLUSTER_VARIABLE in os.environ,
        )
        # The file of denials is opened by its path, which may belong to another cluster by then.
        denials = logging.getLogger("raftlog.authorizer")
        denials.addFilter(lambda _: not node.is_lost(settings.data_directory))
        with (
            StallWatch(loop_watch, StallGuard(node, names)),
            closing(ManagedNode(node, environment, service)) as managed,
        ):
            return await _run_node(node, managed)


async def _run_node(node: Node, managed: ManagedNode) -> int:
    from raftlog.node.server.disk_reserves import hold_reserves
    from raftlog.node.server.own_stop import log_costs

    loop = asyncio.get_running_loop()
    asked_to_stop: asyncio.Future[signal.Signals] = loop.create_future()
    asked_s: list[float] = []
    on_stop_signals(lambda number: _on_signal(asked_to_stop, number, asked_s))
    if managed.options.was_stopped():
        logger.info("stopping on a signal before the start")
        return EXIT_OK
    if not await _start(managed, asked_to_stop):
        return EXIT_OK

    ready = asyncio.ensure_future(node.wait_until_ready())
    ready.add_done_callback(_freeze_startup_objects)
    reserving = asyncio.ensure_future(hold_reserves(node, ready))
    ends: set[asyncio.Future[Any]] = {asked_to_stop, node.failed}
    await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
    ready.cancel()
    reserving.cancel()

    managed.stopping()
    if asked_to_stop.done():
        logger.info("stopping on %s", asked_to_stop.result().name)
    gc.disable()  # The process ends soon, and a collection would hold the event loop for 10 ms.
    with TurnWatch(loop) as turns:
        if node.is_ready and not node.failed.done():
            await log_costs(node, is_local=LOCAL_CLUSTER_VARIABLE in os.environ)
        await node.stop()
    if node.failed.done():
        status = EXIT_USAGE if managed.options.notifies and node.is_refused else EXIT_FAILED
        return _end_soon(_print_error(node.failed.result(), status, managed.options))
    logger.info(
        "the longest hold of the event loop during the stop was %.1f ms", 1000 * turns.longest_s
    )
    logger.info("stopped")
    return _end_soon(EXIT_OK)


async def _start(managed: ManagedNode, asked_to_stop: asyncio.Future[signal.Signals]) -> bool:
    """Start the node.

    Return False if a signal came before it was started; nothing of it is running then. Raises
    RaftlogError.
    """
    starting = asyncio.ensure_future(managed.start())
    first: set[asyncio.Future[Any]] = {starting, asked_to_stop}
    await asyncio.wait(first, return_when=asyncio.FIRST_COMPLETED)
    if starting.done():
        starting.result()
        return True
    logger.info("stopping on %s before the start was complete", asked_to_stop.result().name)
    starting.cancel()
    await asyncio.wait([starting])
    # The start may have completed in spite of the cancellation. Then the node needs a stop.
    if not starting.cancelled():
        starting.result()
        managed.stopping()
        await managed.node.stop()
    _end_soon(EXIT_OK)
    return False


def _end_soon(status: int) -> int:
    """End the process soon, even if a thread is still waiting."""
    gc.freeze()  # Otherwise Python searches all objects for garbage before it ends.
    ending = threading.Timer(ENDING_TIMEOUT_S, os._exit, (status,))
    ending.daemon = True
    ending.start()
    return status


def _on_signal(
    asked_to_stop: asyncio.Future[signal.Signals], number: signal.Signals, asked_s: list[float]
) -> None:
    """Ask for a clean stop at the first signal, and exit immediately at the second.

    `asked_s` is empty at first, and then holds the time of the first signal.
    """
    now_s = time.monotonic()
    if asked_to_stop.done():
        if now_s - asked_s[0] < SIGNAL_REPEAT_S:
            return
        logger.warning("stopping immediately on a second %s", number.name)
        os._exit(128 + number)
    asked_s.append(now_s)
    asked_to_stop.set_result(number)


def _freeze_startup_objects(ready: asyncio.Future[None]) -> None:
    """Exclude the objects of the start from garbage collection: nearly all of them stay alive."""
    if not ready.cancelled() and ready.exception() is None:
        gc.freeze()


class JsonLines(logging.Formatter):
    """Formats each event as a JSON object on one line."""

    def __init__(self, node_id: int) -> None:
        super().__init__()
        self._node_id = node_id

    def format(self, record: logging.LogRecord) -> str:
        time = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        event = {
            "time": time,
            "level": record.levelname,
            "node": self._node_id,
            "logger": record.name,
            "message": without_passwords(record.getMessage()),
        }
        if record.exc_info:
            event["traceback"] = without_passwords(self.formatException(record.exc_info))
        return one_line(json.dumps(event, ensure_ascii=False))


class _Output(logging.StreamHandler):  # type: ignore[type-arg]
    """Writes to stderr, which may be a log file.

    `first_line` waits for the first event, so that a node that can't start prints only its error.
    """

    def __init__(self, log_file: LogFile | None, first_line: str | None) -> None:
        super().__init__(sys.stderr)
        self._log_file = log_file
        self._first_line = first_line

    def emit(self, record: logging.LogRecord) -> None:
        if self._log_file is not None:
            self._log_file.rotate_if_full()
        if self._first_line is not None:
            first = logging.LogRecord(logger.name, logging.INFO, "", 0, self._first_line, (), None)
            first.created = record.created  # The times in a log must not go backwards.
            first.msecs = record.msecs
            self._first_line = None
            super().emit(first)
        super().emit(record)


def set_up_logging(
    node_id: int, log_file: LogFile | None = None, *, first_line: str | None = None
) -> None:
    """Log to stderr, one line per event.

    The variable LOG_LEVEL sets the level, and LOG_FORMAT=json makes each line a JSON object.
    `first_line` is logged before the first event, at every level.
    """
    handler = _Output(log_file, first_line)
    pattern = f"%(asctime)s.%(msecs)03d %(levelname)-7s [{node_id}] %(name)s: %(message)s"
    is_json = os.environ.get("LOG_FORMAT", "").lower() == "json"
    handler.setFormatter(
        JsonLines(node_id) if is_json else EscapingFormatter(pattern, "%Y-%m-%d %H:%M:%S")
    )
    name = os.environ.get("LOG_LEVEL", "").strip().upper() or "INFO"
    level = logging.getLevelNamesMapping().get(name)
    logging.basicConfig(level=logging.INFO if level is None else level, handlers=[handler])
    if level is None:  # Other programs use this variable, too.
        logger.warning("LOG_LEVEL=%s is ignored: it must be DEBUG, INFO, WARNING or ERROR", name)


def log_denials(path: Path) -> None:
    """Write requests that the authorizer denies to a file of their own.

    The file is created at the first denial.
    """
    from logging.handlers import RotatingFileHandler

    handler = RotatingFileHandler(
        path, maxBytes=DENIALS_BYTES_MAX, backupCount=1, encoding="utf-8", delay=True
    )
    handler.setFormatter(EscapingFormatter("%(asctime)s %(message)s"))
    # Ignore write errors. On a full disk, denied clients could otherwise fill stderr with them.
    handler.handleError = lambda record: None  # type: ignore[method-assign]
    denials = logging.getLogger("raftlog.authorizer")
    denials.addHandler(handler)
    denials.propagate = False


def _print_file_error(path: Path | str | None, error: OSError) -> int:
    from raftlog.base.errors import is_wrong_setting

    status = EXIT_USAGE if is_wrong_setting(error) else EXIT_FAILED
    return _print_error(f"{path}: {error.strerror}", status)


def _print_error(problem: str, status: int, service: ServiceOptions = NO_SERVICE) -> int:
    problem = without_passwords(problem)
    service.on_failure(problem)
    with suppress(OSError):  # The log may be on a full disk.
        print(f"raftlog: {problem}", file=sys.stderr)
    return status
