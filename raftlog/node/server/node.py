"""One node: a broker, a controller or both. Starts its parts in the right order and stops them.

A start has these steps:

1. Repair and check the identity of the log directories: they must belong to this cluster.
2. Resume the clock, and open the logs.
3. Open the broker's listeners. Start the controller, or else fetch metadata from the quorum.
4. In the background, let the broker register and begin to serve.

A clean stop has these steps, each with a time limit:

1. Finish the uploads to the archive, then hand over leadership. A failed node skips both.
2. Save the time for the next start.
3. Close the broker, then the metadata fetcher or the controller.
4. Flush the logs and mark them clean. This comes last, because nothing may write to a log after it
   is marked clean.

The parts reach the disk only through `GuardedFiles`. So none of them writes to a directory that was
deleted or replaced, not even during the stop.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import Coroutine, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final, cast

from raftlog.base.background import lasting
from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock, Environment, FileLock, Files
from raftlog.base.errors import RaftlogError, StorageError, WrongDirectory
from raftlog.base.ids import NO_NODE, NodeId
from raftlog.base.protocol.schema_modules import schema_module
from raftlog.node.broker.cluster.dynamic_settings import DynamicSettings
from raftlog.node.broker.cluster.lifecycle import RegistrationRefused
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.cluster.metadata_fetcher import MetadataFetcher, WrongCluster
from raftlog.node.broker.repair.scrubber import LOOK_INTERVAL_MS
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.quorum.membership.controllers import Controllers
from raftlog.node.quorum.repair.lineage import lineage_of
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.broker_role import LEAVE_TIMEOUT_MS, BrokerRole
from raftlog.node.server.clock.cluster_clock import ClusterClock
from raftlog.node.server.clock.comparison import ClockComparison
from raftlog.node.server.closing import Closing
from raftlog.node.server.controller_role import ControllerRole
from raftlog.node.server.dispatch.quotas import QuotaMeter
from raftlog.node.server.metrics.endpoint import MetricsServer
from raftlog.node.server.metrics.loop_watch import LoopWatch
from raftlog.node.storage.disk.guarded_files import GuardedFiles
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.side_files import checkpoints, inventory
from raftlog.node.storage.side_files.file_damage import DamagedFile
from raftlog.node.storage.side_files.identity_files import heal_identity

# The limit for the last uploads to the archive. They have a shorter limit of their own.
UPLOADS_TIMEOUT_MS: Final = 2_500
# If the time is not saved, the only effect is that the next start may delay deletion by age.
SAVE_TIME_TIMEOUT_MS: Final = 1_000
# The limit for all parts except the logs. Before that, handing over leadership takes up to
# LEAVE_TIMEOUT_MS.
PARTS_CLOSE_TIMEOUT_MS: Final = 3_000
# Flushing thousands of logs to a slow disk takes time. If it is cut short, the next start has to
# check them all.
LOGS_CLOSE_TIMEOUT_MS: Final = 600_000
# An idle node notices a lost directory within this time. A write notices it at once.
DIRECTORY_CHECK_INTERVAL_S: Final = 0.5

logger = logging.getLogger(__name__)
# Load these schemas at import. Loading them for the first request would block the event loop.
schema_module("raftlog.base.protocol.share_failure_schemas")
schema_module("raftlog.base.protocol.commit_failure_schema")
schema_module("raftlog.base.protocol.share_offset_schemas")
schema_module("raftlog.base.protocol.heartbeat_schema")
schema_module("raftlog.base.protocol.streams_heartbeat_schema")


class NodeFailed(RaftlogError):
    """The node has failed. The message is one line."""


class Node:
    """One node on the running event loop.

    Call `start`, `wait_until_ready`, then `stop` or `kill`, once each.

    A data directory belongs to one cluster and one node id. With a `cluster_id`, an empty directory
    is prepared for that cluster; without it, the directory must be prepared already.
    """

    def __init__(
        self,
        settings: Settings,
        environment: Environment,
        *,
        cluster_id: str | None = None,
        loop_watch: LoopWatch | None = None,
        is_local: bool = False,
    ) -> None:
        """`loop_watch` measures the event loop of this node, for the metrics.

        `is_local` is True if the whole cluster runs on this machine.
        """
        self.settings = settings
        self.loop_watch = loop_watch
        self.connection_slots = environment.connection_slots
        self._wanted_cluster_id = cluster_id
        self.cluster_id = ""
        self.logs: LogManager | None = None
        self.controller: ControllerRole | None = None
        self.broker: BrokerRole | None = None
        self.fetcher: MetadataFetcher | None = None
        self.controllers = Controllers(settings)
        self._metrics: MetricsServer | None = None

        self.metadata = MetadataFollower(MetadataImage())
        self.metadata.may_follow = self._may_follow
        self.dynamic = DynamicSettings(settings)
        # Subscribed first, so that the other subscribers see the new settings.
        self.metadata.subscribe(self.dynamic.apply_metadata)

        self._files = GuardedFiles(environment.files, environment.clock)
        environment = replace(environment, files=cast(Files, self._files))
        self._metadata_lock: FileLock | None = None  # Locks a separate `metadata.log.dir`.
        # True if the node has failed because a directory was deleted or replaced.
        self.has_lost_directory = False

        self.clocks: ClockComparison | None = None
        if not environment.clock.is_shared:
            clock = ClusterClock(environment.clock)
            environment = replace(environment, clock=clock)
            self.clocks = ClockComparison(
                clock,
                settings,
                environment,
                controllers=self.controllers,
                image=lambda: self.image,
                is_local=is_local,
            )
            self.dynamic.subscribe(self.clocks.reconfigure_login)
        self._environment = environment

        self.access = Access(settings) if settings.authorizer_class_name else None
        if self.access is not None:
            self.metadata.subscribe(self.access.follow)
        self.quotas = QuotaMeter(settings, environment.clock)
        self.metadata.subscribe(self.quotas.follow)
        self._expected_voters: VoterSet | None = None
        self.metadata.subscribe(self._expect_hosts)

        self._tasks: set[asyncio.Task[Any]] = set()
        self._ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.failed: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._stopping = False
        self._stop_lock = asyncio.Lock()
        self._is_stopped = False
        self._is_refused = False
        # The files that the start has repaired. The next scrub reports them.
        self._healed: list[DamagedFile] = []

    @property
    def node_id(self) -> NodeId:
        return self.settings.node_id

    @property
    def clock(self) -> Clock:
        """The clock that the parts of this node read."""
        return self._environment.clock

    @property
    def image(self) -> MetadataImage:
        """The newest metadata of this node."""
        return self.metadata.image

    @property
    def is_active_controller(self) -> bool:
        return self.controller is not None and self.controller.is_active

    @property
    def is_ready(self) -> bool:
        return (
            self._ready.done() and not self._ready.cancelled() and self._ready.exception() is None
        )

    @property
    def is_refused(self) -> bool:
        """True if the node has failed because the cluster does not accept it.

        For example, another node has replaced it. A restart does not help. The same is true of a
        node that has lost its directory: a restart could use the directory of another cluster.
        """
        roles = [role for role in (self.controller, self.broker) if role is not None]
        return self._is_refused or self.has_lost_directory or any(role.is_refused for role in roles)

    @property
    def ports(self) -> Mapping[str, int]:
        """The actual port of each listener, by the listener's name."""
        roles = [role for role in (self.controller, self.broker) if role is not None]
        return {name: listener.port for role in roles for name, listener in role.listeners.items()}

    async def start(self, *, cluster_id: str | None = None, waits_for_quorum: bool = False) -> None:
        """Open the data directory and the ports, and join the quorum.

        The broker registers in the background. `cluster_id` is for a caller that learns it only
        after it has created the node. With `waits_for_quorum`, the node does not fail if no
        controller is active within initial.broker.registration.timeout.ms.

        Raises RaftlogError if the directory or a port can't be used. No part of the node is left
        running in that case.
        """
        self._wanted_cluster_id = cluster_id or self._wanted_cluster_id
        try:
            await self._start()
            self._spawn(self._join(waits_for_quorum=waits_for_quorum))
            self._spawn(lasting(self._check_directories_regularly, "the check of the directories"))
            if self.broker is None:
                self._spawn(lasting(self._scrub_regularly, "the scrub"))
        except BaseException:
            await self.kill()
            raise

    async def _start(self) -> None:
        settings = self.settings
        environment = self._environment
        for directory in settings.log_dirs:
            with contextlib.suppress(StorageError):  # Opening the directory reports it.
                self._healed += heal_identity(
                    environment.files, directory, node_id=settings.node_id
                )
        self.cluster_id = self._identify()
        logger.info(
            "node %d of cluster %s starts, with its data in %s",
            settings.node_id,
            self.cluster_id,
            ", ".join(settings.log_dirs),
        )

        # True if the operator has accepted the loss of a separate metadata log directory.
        is_loss_accepted = settings.is_controller and inventory.check_metadata_log(
            environment.files, settings, now_ms=environment.clock.wall_ms()
        )
        logs = await self._open_logs()
        if settings.is_controller:
            self._lock_metadata_directory()
        if is_loss_accepted:
            # Opening the logs has written newer inventories, which invalidate the acceptance.
            # Renew it, because this start may fail before it has created the metadata log.
            inventory.accept(environment.files, settings.metadata_directory)

        if settings.is_broker:
            await self._open_broker(logs)
        if settings.is_controller:
            await self._start_controller(logs)
            if is_loss_accepted:
                environment.files.remove(f"{settings.metadata_directory}/{inventory.ACCEPTANCE}")
        else:
            self._start_metadata_fetcher()

        if settings.metrics_listener is not None:
            self._metrics = MetricsServer(self, lambda: self.dynamic.current, environment)
            await self._metrics.start()
            logger.info("metrics for Prometheus are at %s", settings.metrics_listener)

    async def _open_logs(self) -> LogManager:
        # The clock resumes first: without a saved time, it reads the modification times of files
        # that opening the logs may write.
        if self.clocks is not None:
            self.clocks.resume()
        self.logs = LogManager(self._environment, self.settings)
        await self.logs.open(self.cluster_id, self.settings.node_id)
        if self.clocks is not None:
            self.clocks.start(self.online_directories)
        return self.logs

    def _lock_metadata_directory(self) -> None:
        """Lock `metadata.log.dir`, unless it is a log directory, which is locked already."""
        directory = self.settings.metadata_directory
        if os.path.realpath(directory) not in map(os.path.realpath, self.settings.log_dirs):
            self._files.make_directory(directory)
            self._metadata_lock = self._files.lock(f"{directory}/{checkpoints.LOCK}")

    async def _open_broker(self, logs: LogManager) -> None:
        self.broker = BrokerRole(
            self.settings,
            self._environment,
            cluster_id=self.cluster_id,
            logs=logs,
            metadata=self.metadata,
            dynamic=self.dynamic,
            on_fatal=self.fail,
            access=self.access,
            quotas=self.quotas,
            controllers=self.controllers,
            clocks=self.clocks,
        )
        self.broker.repairs.scrubber.check_node_files = self.scrub_metadata
        await self.broker.open()

    async def _start_controller(self, logs: LogManager) -> None:
        self.controller = ControllerRole(
            self.settings,
            self._environment,
            cluster_id=self.cluster_id,
            dynamic=self.dynamic,
            on_fatal=self.fail,
            on_leader=self._leader_is,
            access=self.access,
            quotas=self.quotas,
            controllers=self.controllers,
            directory_id=logs.directories[0].id,
        )
        # The rest of the node gets its metadata from this controller, without a connection.
        self.controller.controller.subscribe(self.metadata.publish)
        if self.clocks is not None:
            self.clocks.count_here = self.controller.clocks.count
        if self.broker is not None:
            self.controller.quorum.on_peer_closed(self.broker.cluster.suspect)
            self.controller.quorum.avoid_hung_disk(self.broker.may_do_without_metadata)
            self.broker.forwarding.own_controller = self.controller.router
        await self.controller.start()

    def _start_metadata_fetcher(self) -> None:
        """Fetch the metadata log from the quorum, on a node without a controller."""
        self.fetcher = MetadataFetcher(
            self.settings,
            self._environment,
            cluster_id=self.cluster_id,
            follower=self.metadata,
            on_leader=self._leader_is,
            broker_epoch=self._broker_epoch,
            controllers=self.controllers,
        )
        self.dynamic.subscribe(self.fetcher.login.reconfigure)
        self._watch(self.fetcher.start())

    async def wait_until_ready(self) -> None:
        """Wait until the broker is unfenced, or until a node without a broker has metadata.

        Raises NodeFailed.
        """
        waiting: set[asyncio.Future[Any]] = {self._ready, self.failed}
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if self.failed.done() and not self.failed.cancelled():
            raise NodeFailed(self.failed.result())
        await self._ready

    def _expect_hosts(self, image: MetadataImage, delta: MetadataDelta) -> None:
        """Look up the names of new and restarted nodes, before a failover needs them."""
        if self._environment.expect_hosts is None:
            return
        hosts = set()
        voters = self.controllers.voters
        if voters != self._expected_voters:
            self._expected_voters = voters
            hosts |= {voter.addresses[0].host for voter in voters.members}
            hosts |= {controller.host for controller in self.controllers.bootstrap}
        for node_id in delta.changed_brokers:
            endpoints = image.brokers[node_id].endpoints if node_id in image.brokers else {}
            if endpoint := endpoints.get(self.settings.inter_broker_listener_name):
                hosts.add(endpoint.host)
        self._environment.expect_hosts(hosts)

    async def scrub_metadata(self) -> list[DamagedFile]:
        """Check and repair the identity files, and the metadata log if this is a controller.

        Return the damage that was found since the last call, including what the start has repaired.
        """
        found = self._healed
        self._healed = []
        if self.logs is not None and not self._stopping:
            found += await self.logs.log_trust.scrub()
        if self.controller is not None:
            found += await self.controller.quorum.scrub()
        return found

    async def _scrub_regularly(self) -> None:
        """Scrub the files of a node without a broker.

        They are small, so the node keeps no history of scrubs, and checks them soon after each
        start.
        """
        pause_ms = LOOK_INTERVAL_MS
        while interval_ms := self.settings.log_scrub_interval_ms:
            await asyncio.sleep(min(pause_ms, interval_ms) / 1000)
            await self.scrub_metadata()
            pause_ms = interval_ms

    async def _check_directories_regularly(self) -> None:
        while not self.failed.done():
            await asyncio.sleep(DIRECTORY_CHECK_INTERVAL_S)
            self.check_directories()

    def is_lost(self, directory: str) -> bool:
        """Return True if a directory of this node was deleted or replaced."""
        return directory in self._files.lost_directories()

    def check_directories(self) -> None:
        """Treat each directory that was deleted or replaced as a failed disk."""
        lost = self._files.lost_directories()
        if not lost or self.logs is None:
            return
        for directory in self.logs.online:
            if directory.path in lost:
                directory.fail(StorageError(lost[directory.path]))
        if loss := self._note_fatal_loss():
            self.fail(loss)

    def _note_fatal_loss(self) -> str | None:
        """Return a message if a directory is lost without which this node can't continue."""
        if self.logs is None or not (lost := self._files.lost_directories()):
            return None
        has_lost_metadata = self.settings.metadata_directory in lost or (
            self._metadata_lock is not None and not self._metadata_lock.is_in_place()
        )
        if not has_lost_metadata and self.logs.can_continue:
            return None
        self.has_lost_directory = True
        return lost.get(self.settings.metadata_directory) or next(iter(lost.values()))

    def fail(self, reason: str) -> None:
        """Report that this node can't continue.

        The caller of `start` must stop it. Only the first reason is kept.
        """
        if not self._stopping and not self.failed.done():
            reason = self._note_fatal_loss() or reason  # A write may fail before the next check.
            logger.error("%s", reason)
            self.failed.set_result(reason)

    async def stop(self) -> None:
        """Shut down cleanly: hand over leadership, flush the logs and mark them clean.

        Each step has a time limit. A second call only waits for the first. It must not write to
        directories that the first has unlocked, because the next process may be using them.
        """
        async with self._stop_lock:
            if not self._is_stopped:
                await self._stop()
                self._is_stopped = True

    async def _stop(self) -> None:
        self.check_directories()
        self._stopping = True
        if self.broker is not None and not self.failed.done():
            self.broker.is_stopping = True
            if self.broker.archive_manager is not None:
                await Closing(timeout_ms=UPLOADS_TIMEOUT_MS).take(
                    ("last uploads to the archive", self.broker.archive_manager.finish)
                )
            await Closing(timeout_ms=LEAVE_TIMEOUT_MS).take(
                ("handing leadership over", self.broker.leave)
            )
        if self.clocks is not None:
            await Closing(timeout_ms=SAVE_TIME_TIMEOUT_MS).take(
                ("saving the time", self.clocks.save)
            )
        await self._close_parts(Closing(timeout_ms=PARTS_CLOSE_TIMEOUT_MS))
        if self.logs is not None:
            await Closing(timeout_ms=LOGS_CLOSE_TIMEOUT_MS).take(
                ("logs", partial(self.logs.close, broker_epoch=self._broker_epoch()))
            )
            self.logs.abandon()  # The logs that could not be closed.

    async def kill(self) -> None:
        """Stop without handing over leadership or marking the logs clean, as in a crash."""
        self._stopping = True
        if self.broker is not None:
            # Cancel the tasks that write before anything is awaited: the disk may already be gone.
            self.broker.replicas.abandon()
            self.broker.repairs.abandon()
        await self._close_parts(Closing(timeout_ms=PARTS_CLOSE_TIMEOUT_MS, quietly=True))
        if self.logs is not None:
            self.logs.abandon()

    async def _close_parts(self, closing: Closing) -> None:
        await closing.take(("joining", self._stop_tasks))
        if self.clocks is not None:
            await closing.take(("comparing clocks", self.clocks.close))
        if self._metrics is not None:
            await closing.take(("metrics", self._metrics.close))
        if self.broker is not None:
            await self.broker.close(closing)
        if self.fetcher is not None:
            await closing.take(("metadata fetcher", self.fetcher.close))
        if self.controller is not None:
            await self.controller.close(closing)
        if self._metadata_lock is not None:
            self._metadata_lock.release()
        if not self._ready.done():
            self._ready.cancel()

    async def _stop_tasks(self) -> None:
        for task in list(self._tasks):
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _join(self, *, waits_for_quorum: bool) -> None:
        if self.broker is not None:
            await self.broker.join(waits_for_quorum=waits_for_quorum)
        else:
            await self.metadata.wait_for(lambda image: image.offset > 0, timeout_ms=2**31)
            if self.clocks is not None:
                await self.clocks.wait_for_majority()
        if not self._ready.done():
            self._ready.set_result(None)

    def _identify(self) -> str:
        """Return the cluster id in meta.properties, or the expected one on a new node.

        Raises WrongDirectory if there is no cluster id, or if a directory has another one.

        If only some directories are empty, `LogManager.open` decides about them. The directory of
        the metadata log is the exception: a controller without that log would have forgotten its
        votes. So the operator must accept its loss, even if the node has never run.
        """
        settings = self.settings
        wanted = self._wanted_cluster_id
        now_ms = self._environment.clock.wall_ms()
        found = {
            directory: cluster_id
            for directory in settings.log_dirs
            if (cluster_id := self._cluster_id_in(directory)) is not None
        }

        if not found and wanted is None:
            wanted = inventory.accepted_cluster_id(
                self._environment.files, settings.data_directory, now_ms=now_ms
            )
        if not found and wanted is None:
            accept = inventory.accept_command(settings.data_directory, "--cluster-id", "CLUSTER_ID")
            exists = self._environment.files.exists(settings.data_directory)
            steps = "run" if exists else "create the directory, and run"
            raise WrongDirectory(
                f"{settings.data_directory} is not prepared: "
                "run `raftlog quorum init` first if the node is new. Otherwise mount its disk. "
                f"If the disk is lost, {steps} this with the id that `raftlog cluster describe` "
                f"shows: {accept}"
            )

        metadata_directory = settings.metadata_directory
        is_metadata_directory_blank = (
            found
            and settings.is_controller
            and metadata_directory in settings.log_dirs
            and metadata_directory not in found
        )
        if is_metadata_directory_blank and not inventory.may_format(
            self._environment.files, metadata_directory, settings.log_dirs, now_ms=now_ms
        ):
            raise WrongDirectory(inventory.blank_problem(metadata_directory))

        for directory, cluster_id in found.items():
            if wanted is not None and cluster_id != wanted:
                raise WrongDirectory(
                    f"wrong cluster id: {directory} belongs to cluster {cluster_id}, not {wanted}"
                )
        return wanted or next(iter(found.values()))

    def _cluster_id_in(self, directory: str) -> str | None:
        """Return the cluster id of a directory, or None if the directory is not prepared.

        Also return None if it can't be read and the node can start without it.
        """
        files = self._environment.files
        path = f"{directory}/{checkpoints.META_PROPERTIES}"
        try:
            if not files.exists(path):
                return None
            return checkpoints.read(files, path, checkpoints.MetaProperties.parse).cluster_id
        except StorageError:
            settings = self.settings
            has_metadata_log = settings.is_controller and directory == settings.metadata_directory
            if len(settings.log_dirs) == 1 or has_metadata_log:
                raise
            return None

    def _may_follow(self, image: MetadataImage) -> bool:
        """Return whether to apply a new image. Fail the node if it comes from a recovered quorum.

        The recovered metadata may lack replicas that this broker hosts, and the broker would delete
        them. A process that has not registered yet has no replicas, so it may follow.
        """
        is_same_lineage = lineage_of(image.offset) == lineage_of(self.image.offset)
        if is_same_lineage or self.broker is None or self.broker.lifecycle is None:
            return True
        registered = self.image.brokers.get(self.node_id)
        if registered is None or registered.incarnation_id != self.broker.lifecycle.incarnation_id:
            return True
        self.fail(
            "the metadata quorum was recovered, and may lack changes that this broker has seen: "
            "start this node again"
        )
        return False

    def online_directories(self) -> list[str]:
        return [] if self.logs is None else [directory.path for directory in self.logs.online]

    def _leader_is(self, node_id: NodeId) -> None:
        if self.clocks is not None:
            self.clocks.leader_is(node_id)
        if self.broker is not None:
            self.broker.controller_is(node_id)

    def _broker_epoch(self) -> int:
        if self.broker is None or self.broker.lifecycle is None:
            return NO_NODE
        return self.broker.lifecycle.broker_epoch

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> None:
        self._watch(asyncio.get_running_loop().create_task(work))

    def _watch(self, task: asyncio.Task[Any]) -> None:
        """Fail the node if this task fails."""
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if task.cancelled():
            return
        error = task.exception()
        if error is not None:
            self._is_refused |= isinstance(error, (RegistrationRefused, WrongCluster))
            if isinstance(error, RaftlogError):
                self.fail(str(error))
            else:
                self.fail(f"{type(error).__name__}: {error}")
            logger.debug("traceback", exc_info=error)
