"""Runs a cluster on this machine, one process for each node, as `raftlog up` does.

`open_cluster` locks the directory and writes the files. `run_cluster` runs the nodes, and returns
after `stop.request()`:

    with open_cluster(UpOptions(directory=Path("data"))) as cluster:
        run_cluster(cluster, observer, stop)

Under systemd, this process reports the state of the cluster, and is the watchdog of its nodes.
"""

from __future__ import annotations

import contextlib
import faulthandler
import queue
import time
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from raftlog.base.config.flushing import FLUSH
from raftlog.base.system import service_manager
from raftlog.base.system.file_identity import FileIdentity
from raftlog.base.system.permissions import is_root, owner_name
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.session import Session
from raftlog.node.server.supervised import node_command
from raftlog.ops.local.files.archive_options import of_store
from raftlog.ops.local.files.durability import SHARED_DISK, shared_disk
from raftlog.ops.local.files.node_files import (
    LOG_FILE,
    cluster_settings,
    config_of,
    log_directories,
    read_properties,
)
from raftlog.ops.local.node_reports import combined_state

from .cluster_files import ClusterFiles, prepare_cluster
from .default_record import recorded
from .first_start import READY_S_MAX, FirstStart
from .last_uploads import LastUploads
from .running import RESTORE_FOLDER, lack_of_room, locked, mark_ready, process_of
from .side_services import SideServices, without_keys
from .supervisor import NodeProcess, NodeState, Supervisor, lost_directory
from .unready_nodes import why_never_ready
from .up_options import UpOptions
from .up_watch import ClusterView, News, Watch

TICK_S: Final = 0.05  # While the cluster or a node starts.
IDLE_TICK_S: Final = 0.5
TICKS_PER_WATCHDOG: Final = 8
STOP_AGAIN_S: Final = 0.5
SLOW_START_S: Final = 20.0
REPORT_INTERVAL_S: Final = 0.25


@dataclass(frozen=True)
class OpenCluster:
    """A cluster whose directory this process has locked."""

    options: UpOptions
    files: ClusterFiles
    supervisor: Supervisor
    opened_s: float  # By the monotonic clock.
    lock: FileIdentity


@dataclass(frozen=True, kw_only=True)
class Ready:
    """A cluster whose nodes all accept requests."""

    bootstrap_servers: str
    metrics: Sequence[str]
    # The address of the console and of the schema registry, or why they do not run.
    services: Mapping[str, str]
    seconds: float  # Since the cluster was opened.
    needs_login: bool
    is_durable: bool


class Observer:
    """Receives what happens in `run_cluster`. This base class ignores it."""

    is_live = False  # It shows the state all the time, and so needs it often and with rates.

    def ready(self, ready: Ready) -> None:
        """The cluster has become ready."""

    def event(self, kind: str, text: str, *, node: int | None = None) -> None:
        """Something happened to one node or to all."""

    def tell(self, news: News) -> None:
        """Take new events of the metadata log, and notes on failovers and outages."""

    def show(self, view: ClusterView | None) -> None:
        """Take the state of the cluster, which is None until a broker has answered.

        It is called at least twice a second.
        """


@dataclass
class Stop:
    """Ends `run_cluster`. A signal handler or another thread may call `request`."""

    requests_s: list[float] = field(default_factory=list)
    # Unlike an Event, this queue is safe in a signal handler.
    _wakeups: queue.SimpleQueue[None] = field(default_factory=queue.SimpleQueue)

    def request(self) -> None:
        self.requests_s.append(time.monotonic())
        self.wake()

    def wake(self) -> None:
        self._wakeups.put(None)

    def sleep(self, seconds: float) -> None:
        """Wait for this time, or until the next request or `wake`."""
        with contextlib.suppress(queue.Empty):
            self._wakeups.get(timeout=seconds)

    def is_impatient(self) -> bool:
        """True if the stop was requested again, which means that the nodes should be killed.

        A repetition within STOP_AGAIN_S does not count, because the command `timeout` sends its
        signal twice: to the process and to its group.
        """
        return len(self.requests_s) > 1 and self.requests_s[-1] - self.requests_s[0] > STOP_AGAIN_S


@contextlib.contextmanager
def open_cluster(
    options: UpOptions, *, warn: Callable[[str], object] = warnings.warn
) -> Iterator[OpenCluster]:
    """Lock the directory, and create or update the cluster in it. Raises ClientError."""
    opened_s = time.monotonic()
    problem = lack_of_room(options.directory)
    if problem is not None and process_of(options.directory) is None:
        raise ClientError(problem)
    with locked(options.directory) as lock:
        if (options.directory / RESTORE_FOLDER).exists():
            raise ClientError(
                f"the restore into {options.directory} was interrupted: repeat `raftlog restore`, "
                "or delete that directory"
            )
        for _, why in why_never_ready(options.directory, options.settings):
            raise InvalidArgument(why)
        if is_root() and (owner := owner_name(options.directory)):
            chown = shell_command("chown", "-R", f"{owner}:", options.directory)
            warn(
                f"the new files of this run will belong to root. Before the user {owner} or its "
                f"service starts this cluster again, run `{chown}`"
            )
        files = prepare_cluster(options, warn=warn)
        nodes = [_node_process(options, number, files) for number in files.addresses]
        supervisor = Supervisor(nodes, silence_s_max=service_manager.watchdog_timeout_s())
        with recorded(options.directory, files.addresses):
            yield OpenCluster(options, files, supervisor, opened_s, lock)


def _node_process(options: UpOptions, number: int, files: ClusterFiles) -> NodeProcess:
    config = config_of(options.directory, number)
    log = config.with_name(LOG_FILE)
    # The store's settings may be secrets, and other users can see a command line. With --archive,
    # the node reads them from its file.
    stored = {} if options.archive is None else of_store(options.settings)
    settings = {name: value for name, value in options.settings.items() if name not in stored}
    if files.shares_flushes and SHARED_DISK not in (own := read_properties(config)):
        settings = shared_disk(log_directories(own)) | settings
    host, port = files.addresses[number]
    command = node_command(
        config, overrides=settings, log_path=log, is_service=service_manager.is_listening()
    )
    return NodeProcess(number, f"{host}:{port}", (), log, reporting_command=command)


def run_cluster(
    cluster: OpenCluster,
    observer: Observer,
    stop: Stop,
    *,
    compiles: bool = False,
    prepare: Callable[[Session], object] | None = None,
) -> None:
    """Run the nodes until `stop.request()`, and restart those that crash, without a limit.

    With `compiles`, also build the compiled modules for their next start. `prepare` gets the
    administrator's session when all nodes serve, before jobs start and the cluster counts as ready.

    Raises ClientError if a node fails before the cluster is ready, because a restart would not
    help, or if the directory is deleted or replaced. No node is left running.
    """
    options = cluster.options
    files = cluster.files
    supervisor = cluster.supervisor
    watch = Watch(
        files.addresses,
        config=None if files.protection is None else files.protection.admin_config,
        is_live=observer.is_live,
    )

    def on_end(node_id: int) -> None:
        watch.note_end(node_id)
        stop.wake()

    supervisor.on_end = on_end
    has_new_nodes = not files.is_new and options.nodes is not None
    side_services = SideServices(
        options.directory,
        console_port=files.console_port,
        registry_port=files.registry_port,
        compiles=compiles,
        has_new_nodes=has_new_nodes,
        grows_replication=files.has_more_replicas
        and options.settings.keys().isdisjoint(cluster_settings(1)),
    )
    for note in files.notes:
        observer.event("archive", note)
    try:
        if service_manager.is_listening():
            faulthandler.enable()  # The journal then shows where this process hung.
        supervisor.start()
        watch.start()
        _supervise(cluster, watch, side_services, observer, stop, prepare)
        observer.event("stopping", "stopping")
    finally:
        service_manager.notify_stopping()
        watch.close()
        # Without the directory, the jobs are killed, so that they write nothing to its path.
        side_services.close(impatient=lambda: stop.is_impatient() or not cluster.lock.is_in_place())
        # Read the status files before the stop, to recognize those that this stop writes.
        last_uploads = LastUploads(options.directory)
        events = supervisor.stop(impatient=stop.is_impatient)
    for event in events:
        observer.event(event.kind, event.text, node=event.node_id)
    if (warning := last_uploads.warning()) is not None:
        observer.event("archive", warning)
    observer.event("stopped", "stopped")


def _supervise(
    cluster: OpenCluster,
    watch: Watch,
    side_services: SideServices,
    observer: Observer,
    stop: Stop,
    prepare: Callable[[Session], object] | None,
) -> None:
    """Poll the nodes until a stop is requested."""
    idle_s = min(IDLE_TICK_S, cluster.supervisor.silence_s_max / TICKS_PER_WATCHDOG)
    is_ready = False
    is_slow = False
    is_kept = False  # True once the next start can't clean this cluster up as a failed first start.
    archive_warning = None
    report_s = 0.0  # When the next report to a service manager is due.
    while not stop.requests_s:
        if not cluster.lock.is_in_place():
            raise lost_directory(
                f"{cluster.options.directory} was deleted, moved or replaced, "
                "so its cluster has stopped"
            )
        for event in cluster.supervisor.tick():
            watch.look_now()
            observer.event(event.kind, event.text, node=event.node_id)
            if event.kind == "died" and not is_ready and not event.is_from_outside:
                raise ClientError(event.text)
        seconds = time.monotonic() - cluster.opened_s
        view = watch.view
        is_complete = view is not None and view.brokers >= set(watch.addresses)
        # Protect the files from the clean-up before the user learns that the cluster is ready.
        if not is_kept and (is_complete or seconds > READY_S_MAX):
            is_kept = True
            FirstStart(cluster.options.directory).done()
        if view is not None and view.archive_warning not in (None, archive_warning):
            # Warn before `ready`. After it, the output of --detach does not reach the terminal.
            archive_warning = view.archive_warning
            observer.event("archive", f"warning: {archive_warning}")
        if is_complete and not is_ready:
            is_ready = True
            servers = ",".join(node.address for node in cluster.supervisor.nodes)
            if prepare is not None:
                prepare(Session(servers, config=watch.config))
            mark_ready(cluster.options.directory)
            services = side_services.start(servers, watch.config)
            if service_manager.is_listening():
                services = without_keys(services, cluster.options.directory)
            is_durable = _is_durable(cluster, watch, observer)
            observer.ready(
                Ready(
                    bootstrap_servers=servers,
                    metrics=cluster.files.metrics,
                    services=services,
                    seconds=seconds,
                    needs_login=watch.config is not None,
                    is_durable=is_durable,
                )
            )
            service_manager.notify({"READY": "1"})
        # The first report starts systemd's watchdog. So there is none before the registry has
        # started, which may take longer than the watchdog allows.
        if is_ready and seconds >= report_s:
            report_s = seconds + REPORT_INTERVAL_S
            service_manager.notify({"WATCHDOG": "1", "STATUS": _state_of(cluster.supervisor)})
        if not is_ready and not is_slow and seconds > SLOW_START_S:
            is_slow = True
            doctor = shell_command("raftlog", "doctor", cluster.options.directory)
            advice = watch.login_problem or f"this says if something is wrong: {doctor}"
            observer.event("starting", f"not ready yet; {advice}")
        for kind, text in side_services.tick():
            observer.event(kind, text)
        while watch.news:
            observer.tell(watch.news.popleft())
        observer.show(watch.view)
        stop.sleep(idle_s if is_ready and is_complete else TICK_S)


def _is_durable(cluster: OpenCluster, watch: Watch, observer: Observer) -> bool:
    """Return whether the brokers flush each record. Warn if the user has asked for the opposite."""
    configured = cluster.files.is_durable
    actual = configured if watch.is_durable is None else watch.is_durable
    was_asked = configured or cluster.options.durable is False
    if was_asked and actual != configured:
        option = "--durable" if configured else "--no-durable"
        unset = shell_command("raftlog", "configs", "unset", "broker", "default", FLUSH)
        observer.event(
            "durability",
            f"warning: a dynamic config overrides {option}. Remove it with `{unset}`, "
            "or with a broker's id in place of `default`",
        )
    return actual


def _state_of(supervisor: Supervisor) -> str:
    return combined_state(
        {
            node.node_id: node.reports.state
            if node.state is NodeState.RUNNING
            else node.state.value
            for node in supervisor.nodes
        }
    )
