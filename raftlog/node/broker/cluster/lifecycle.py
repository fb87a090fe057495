"""Registers the broker with the controller, sends heartbeats, and runs the controlled shutdown.

A broker first registers, and is then fenced. Its heartbeats ask to be unfenced once its replicas
are ready. At a shutdown, they ask the controller to move its leaderships to other brokers.

The heartbeats have a connection of their own. If the process dies, this connection closes, and the
controller notices at once instead of after the session timeout.

A process acts only under the broker epoch of its own registration. If another process has
registered with the same id since, this one stops.

Source: KIP-631, KIP-903.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import logging
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from raftlog.base.background import lasting
from raftlog.base.backoff import Backoff
from raftlog.base.config.node import Endpoint, Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import ApiError, ErrorCode, RaftlogError, RequestTimedOut, error_for
from raftlog.base.ids import NO_BROKER_EPOCH, NO_UUID, BrokerEpoch, DirectoryId
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.cluster.controller_channel import ControllerChannel
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.controller.archive import tiered_topic
from raftlog.node.core.controller.sessions import (
    HEARTBEAT_FEATURE,
    HEARTBEAT_INTERVAL_MS_MAX,
    HEARTBEAT_TIMEOUT_MS_MIN,
)
from raftlog.node.core.metadata.features import ARCHIVE_FEATURE
from raftlog.node.core.metadata.image import Broker, MetadataImage

# Between heartbeats while the broker waits to be unfenced or to shut down.
FENCED_PAUSE_MS: Final = 20
# A shutdown waits this long for an active controller. Longer than an election takes.
LEAVING_SILENCE_MS_MAX: Final = 2000
# A heartbeat times out after this many intervals, because the controller may be gone. It never
# gets more than a third of the session.
HEARTBEATS_PER_TRY: Final = 3
CUT_OFF_HEARTBEATS: Final = 2  # One late response may be a short network problem.
# The exponential backoff after a refused registration or heartbeat.
RETRY_PAUSE_MS_MIN: Final = 50
RETRY_PAUSE_MS_MAX: Final = 500
# After a hang, an unregistered broker waits up to this long before it registers again.
YIELD_MS_MAX: Final = 3_000
# The broker stops if the controller refuses its epoch this long, and the metadata shows no reason.
UNEXPLAINED_MS_MAX: Final = 5_000

# A retry can't fix these: the cluster id is set at formatting, and the versions by the release.
FATAL_AT_REGISTRATION: Final = frozenset(
    {ErrorCode.inconsistent_cluster_id, ErrorCode.unsupported_version}
)
# The controller no longer knows this registration.
LOST_REGISTRATION: Final = frozenset(
    {ErrorCode.stale_broker_epoch, ErrorCode.broker_id_not_registered}
)

logger = logging.getLogger(__name__)


class RegistrationRefused(RaftlogError):
    """The controller will never accept this broker, so the node can't start."""


class LifecycleState(enum.Enum):
    """The state of a broker. `NEXT` lists the allowed transitions."""

    REGISTERING = "registering"
    FENCED = "fenced"
    RUNNING = "running"
    LEAVING = "leaving"
    STOPPED = "stopped"


NEXT: Final[Mapping[LifecycleState, frozenset[LifecycleState]]] = {
    LifecycleState.REGISTERING: frozenset({LifecycleState.FENCED, LifecycleState.STOPPED}),
    LifecycleState.FENCED: frozenset(
        {
            LifecycleState.REGISTERING,
            LifecycleState.RUNNING,
            LifecycleState.LEAVING,
            LifecycleState.STOPPED,
        }
    ),
    LifecycleState.RUNNING: frozenset(
        {
            LifecycleState.REGISTERING,
            LifecycleState.FENCED,
            LifecycleState.LEAVING,
            LifecycleState.STOPPED,
        }
    ),
    LifecycleState.LEAVING: frozenset({LifecycleState.STOPPED}),
    LifecycleState.STOPPED: frozenset(),
}


class LogDirectory(Protocol):
    """The part of a log directory that the controller is told about."""

    id: DirectoryId
    failure: str | None

    @property
    def is_cordoned(self) -> bool: ...


class BrokerLifecycle:
    """Keeps this broker registered.

    Call `start`, then `ready_to_serve` once the replicas are up, then `wait_until_unfenced`.
    """

    def __init__(
        self,
        settings: Settings,
        environment: Environment,
        *,
        channel: ControllerChannel,
        metadata: MetadataFollower,
        cluster_id: str,
        directories: Sequence[LogDirectory],
        endpoints: Sequence[Endpoint],
        features: Mapping[str, tuple[int, int]],
        incarnation_id: uuid.UUID,
        closed_in: BrokerEpoch = NO_BROKER_EPOCH,
        on_registered: Callable[[BrokerEpoch], None] = lambda _epoch: None,
        on_predecessor: Callable[[Broker], None] = lambda _broker: None,
        wants_fence: Callable[[], bool] = lambda: False,
        on_fatal: Callable[[str], None],
    ) -> None:
        """Prepare the registration. `start` begins it.

        Args:
            channel: A channel that nothing else uses. `close` closes it.
            endpoints: The advertised endpoints, with their real ports.
            closed_in: The epoch of the previous registration, if all logs were closed cleanly in
                it. The broker then still has all the records that it had.
            on_predecessor: Gets each earlier registration of this id that the metadata shows.
            wants_fence: Called before each heartbeat. It returns True to ask for fencing.
            on_fatal: Gets the reason if the controller refuses to register this broker again, or
                if another process has replaced it. The node must then stop.
        """
        self._on_fatal = on_fatal
        self._settings = settings
        self._environment = environment
        self._channel = channel
        self._metadata = metadata
        self._cluster_id = cluster_id
        self._directories = directories
        self._endpoints = endpoints
        self._features = features
        self.incarnation_id = incarnation_id
        self._on_registered = on_registered
        self._on_predecessor = on_predecessor
        self._wants_fence = wants_fence
        # From the controller's last response: see base/protocol/links.py.
        self.wants_reports = False
        self._refused_ms: int | None = None  # Since when the controller refuses the epoch.
        self._is_duplicate = False  # The controller says that another process has this id.
        self.broker_epoch: BrokerEpoch = NO_BROKER_EPOCH
        self._closed_in = closed_in
        self.state = LifecycleState.REGISTERING
        self._ready = False
        self._answered_ms = 0  # The time of the controller's last response.
        self._registered: asyncio.Future[BrokerEpoch] = asyncio.get_running_loop().create_future()
        self._unfenced: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # Done when the controller allows the shutdown.
        self._released: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        metadata.subscribe(lambda image, _delta: self._follow(image))

    def start(self) -> None:
        # Reconnect at once: the controller treats a broker without a connection as dead.
        self._channel.on_lost(self._wake.set)
        self._task = asyncio.get_running_loop().create_task(
            lasting(self._run, "the heartbeat to the controller"), name="broker-lifecycle"
        )

    def _follow(self, image: MetadataImage) -> None:
        """Stop the node if the image shows that a newer process has registered with its id."""
        broker = image.brokers.get(self._settings.node_id)
        if (
            broker is None
            or broker.incarnation_id == self.incarnation_id
            or self.state is LifecycleState.STOPPED
        ):
            return
        if self.broker_epoch == NO_BROKER_EPOCH or broker.epoch < self.broker_epoch:
            self._on_predecessor(broker)
            return
        where = ", ".join(f"{end.host}:{end.port}" for end in broker.endpoints.values())
        self._replaced(f"another process has registered as broker {broker.node_id}, at {where}")

    def _replaced(self, evidence: str) -> None:
        self._move(LifecycleState.STOPPED)
        self._wake.set()
        self._on_fatal(
            f"{evidence}. This process was replaced, and stops. "
            "Start it again only if the other one is gone for good"
        )

    async def wait_until_registered(self, *, waits_for_quorum: bool = False) -> BrokerEpoch:
        """Return the epoch of the registration.

        Raises RegistrationRefused, or RequestTimedOut after initial.broker.registration.timeout.ms.

        After a restart of the whole cluster, no controller is active before it has read the
        metadata log. So the timeout starts again while the metadata advances and no controller has
        answered. With `waits_for_quorum`, it starts again for as long as no controller has
        answered.
        """
        timeout_ms = self._settings.initial_broker_registration_timeout_ms
        while True:
            offset = self._metadata.image.offset
            try:
                async with asyncio.timeout(timeout_ms / 1000):
                    return await asyncio.shield(self._registered)
            except TimeoutError:
                if self._is_duplicate:
                    raise RegistrationRefused(
                        f"{self._duplicate_message}. "
                        "Stop it first, or give this node another node.id"
                    ) from None
                if waits_for_quorum and not self._answered_ms:
                    logger.warning(
                        "no controller has registered this broker within %d ms; "
                        "it continues to wait",
                        timeout_ms,
                    )
                elif self._answered_ms or self._metadata.image.offset == offset:
                    raise RequestTimedOut(
                        f"no controller registered this broker within {timeout_ms} ms"
                    ) from None

    @property
    def _duplicate_message(self) -> str:
        return f"another process is running as broker {self._settings.node_id}"

    def ready_to_serve(self) -> None:
        """Ask the controller to unfence this broker: its replicas are ready."""
        self._ready = True
        self._wake.set()

    def reconfigure(self, _settings: Settings) -> None:
        """Tell the controller at once which directories are cordoned now."""
        self._wake.set()

    def directory_failed(self) -> None:
        """Tell the controller at once, so that it moves the leaders."""
        self._wake.set()

    async def wait_until_unfenced(self) -> None:
        """Return when the controller has unfenced this broker for the first time.

        Clients may connect then.
        """
        await asyncio.shield(self._unfenced)

    def controller_is(self, node_id: int) -> None:
        """Set the active controller, and send it a heartbeat at once.

        The controller must know this connection to notice when it closes.
        """
        self._channel.controller_is(node_id)
        self._wake.set()

    def is_cut_off(self) -> bool:
        """True if no controller has answered for CUT_OFF_HEARTBEATS intervals.

        Other brokers may lead this broker's partitions by now.
        """
        silence_ms = self._environment.clock.monotonic_ms() - self._answered_ms
        return (
            self.state in (LifecycleState.RUNNING, LifecycleState.FENCED)
            and silence_ms > CUT_OFF_HEARTBEATS * self._settings.broker_heartbeat_interval_ms
        )

    async def leave(self, *, timeout_ms: int) -> bool:
        """Ask the controller to move leadership to other brokers.

        Return True if that was done within `timeout_ms`.

        If no controller answers, for example because the whole cluster stops, this returns earlier.
        """
        if self.state not in (LifecycleState.RUNNING, LifecycleState.FENCED):
            return False
        self._move(LifecycleState.LEAVING)
        self._wake.set()
        clock = self._environment.clock
        began_ms = self._answered_ms = clock.monotonic_ms()
        while not self._released.done():
            now_ms = clock.monotonic_ms()
            silence_end_ms = self._answered_ms + LEAVING_SILENCE_MS_MAX
            left_ms = min(began_ms + timeout_ms, silence_end_ms) - now_ms
            if left_ms <= 0:
                logger.warning(
                    "controlled shutdown: the controller did not move all leaders away within %d "
                    "ms; stopping anyway",
                    now_ms - began_ms,
                )
                return False
            await asyncio.wait([self._released], timeout=left_ms / 1000)
        return True

    async def close(self) -> None:
        """Stop the heartbeats and close their connection."""
        if self.state is not LifecycleState.STOPPED:
            self._move(LifecycleState.STOPPED)
        for future in (self._registered, self._unfenced, self._released):
            future.cancel()
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
        await self._channel.close()

    def _move(self, state: LifecycleState) -> None:
        assert state in NEXT[self.state], (self.state, state)
        self.state = state

    async def _run(self) -> None:
        backoff = Backoff(first_ms=RETRY_PAUSE_MS_MIN, max_ms=RETRY_PAUSE_MS_MAX)
        while self.state is not LifecycleState.STOPPED:
            try:
                self._wake.clear()
                wait_ms = await (
                    self._register()
                    if self.state is LifecycleState.REGISTERING
                    else self._heartbeat()
                )
                backoff.reset()
            except RegistrationRefused as error:
                if self._registered.done():
                    self._on_fatal(str(error))
                else:
                    self._registered.set_exception(error)
                return
            except ApiError as error:
                logger.info(
                    "the controller did not accept the heartbeat of this broker (%s): %s",
                    self.state.value,
                    error,
                )
                # The metadata can't explain a refusal while no controller answers.
                self._refused_ms = None
                wait_ms = backoff.next_pause_ms()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1000):
                    await self._wake.wait()

    async def _register(self) -> int:
        """Register this broker. Return the time until the first heartbeat, in ms."""
        interval_ms = min(self._settings.broker_heartbeat_interval_ms, HEARTBEAT_INTERVAL_MS_MAX)
        features = {**self._features, HEARTBEAT_FEATURE: (0, interval_ms)}
        answer = await self._channel.request(
            ApiKey.BROKER_REGISTRATION,
            self._registration_fields(features),
            timeout_ms=self._settings.broker_session_timeout_ms,
        )
        self._answered_ms = self._environment.clock.monotonic_ms()

        code = ErrorCode(answer.error_code)
        self._raise_if_refused_for_good(code, features)
        if code is ErrorCode.duplicate_broker_registration and not self._is_duplicate:
            logger.warning("%s: this one waits until it has stopped", self._duplicate_message)
        self._is_duplicate = code is ErrorCode.duplicate_broker_registration
        if code is not ErrorCode.none:
            raise error_for(code)
        # The broker may have stopped while the request was open.
        if self.state is LifecycleState.STOPPED:
            return 0

        self.broker_epoch = answer.broker_epoch
        self._on_registered(self.broker_epoch)
        self._move(LifecycleState.FENCED)
        logger.info(
            "registered as broker %d with epoch %d", self._settings.node_id, self.broker_epoch
        )
        if not self._registered.done():
            self._registered.set_result(self.broker_epoch)
        # If the response was slow, the metadata may already show a newer registration of this id.
        self._follow(self._metadata.image)
        return 0

    def _registration_fields(self, features: Mapping[str, tuple[int, int]]) -> dict[str, Any]:
        return {
            "broker_id": self._settings.node_id,
            "cluster_id": self._cluster_id,
            "incarnation_id": self.incarnation_id,
            "listeners": [
                {
                    "name": end.listener,
                    "host": end.host,
                    "port": end.port,
                    "security_protocol": self._settings.protocol_of(end.listener),
                }
                for end in self._endpoints
            ],
            "features": [
                {"name": name, "min_supported_version": low, "max_supported_version": high}
                for name, (low, high) in features.items()
            ],
            "rack": self._settings.broker_rack,
            "is_migrating_zk_broker": False,
            "log_dirs": [
                directory.id for directory in self._directories if directory.failure is None
            ],
            "previous_broker_epoch": self._closed_in,
        }

    def _raise_if_refused_for_good(
        self, code: ErrorCode, features: Mapping[str, tuple[int, int]]
    ) -> None:
        """Raise RegistrationRefused if a retry can't fix the error of a registration."""
        if code in FATAL_AT_REGISTRATION:
            raise RegistrationRefused(
                f"the controller refused to register broker {self._settings.node_id} of "
                f"cluster {self._cluster_id}: {code.name}{self._unsupported_levels()}"
            )
        if code is not ErrorCode.invalid_registration or ARCHIVE_FEATURE in features:
            return
        if name := tiered_topic(self._metadata.image):
            problem = (
                f"the topic {name} is tiered, but broker {self._settings.node_id} "
                "has no archive.url"
            )
            raise RegistrationRefused(
                f"{problem}. Set it; `raftlog docs free-archive-space` says how to stop "
                "using an archive"
            )

    def _unsupported_levels(self) -> str:
        """Return a hint if the cluster was upgraded beyond this release."""
        raised = []
        for name, level in self._metadata.image.features.items():
            _, supported_max = self._features.get(name, (0, 0))
            if level > supported_max:
                raised.append(f"{name} to {level}")
        if not raised:
            return ""
        levels = ", ".join(raised)
        return f"; the cluster has raised {levels}, which needs a later release of raftlog"

    async def _heartbeat(self) -> int:
        """Send a heartbeat. Return the time until the next one, in ms."""
        leaving = self.state is LifecycleState.LEAVING
        wants_fence = not self._ready or self._wants_fence()
        # The cordoned directories are known only once the configs in the metadata log are read.
        cordoned_ids = None
        if self._ready:
            cordoned_ids = [each.id for each in self._directories if each.is_cordoned]
        fields = {
            "broker_id": self._settings.node_id,
            "broker_epoch": self.broker_epoch,
            "current_metadata_offset": self._metadata.image.offset - 1,
            "want_fence": wants_fence,
            "want_shut_down": leaving,
            "offline_log_dirs": [
                directory.id
                for directory in self._directories
                if directory.failure is not None and directory.id != NO_UUID
            ],
            "cordoned_log_dirs": cordoned_ids,
        }
        session_share_ms = self._settings.broker_session_timeout_ms // 3
        intervals_ms = HEARTBEATS_PER_TRY * self._settings.broker_heartbeat_interval_ms
        wanted_ms = max(intervals_ms, HEARTBEAT_TIMEOUT_MS_MIN)
        timeout_ms = max(min(session_share_ms, wanted_ms), 1)
        answer = await self._channel.request(ApiKey.BROKER_HEARTBEAT, fields, timeout_ms=timeout_ms)

        code = ErrorCode(answer.error_code)
        if code in LOST_REGISTRATION and self.state in (
            LifecycleState.FENCED,
            LifecycleState.RUNNING,
        ):
            return self._lost_registration(code)
        if code is not ErrorCode.none:
            raise error_for(code)
        self._refused_ms = None
        self._answered_ms = self._environment.clock.monotonic_ms()
        self.wants_reports = getattr(answer, "wants_reports", False)  # Older versions lack it.
        if self.state is LifecycleState.LEAVING:
            # The response counts only if this heartbeat asked to shut down. The state may have
            # changed while the request was open.
            if answer.should_shut_down and leaving and not self._released.done():
                self._released.set_result(None)
            return (
                self._settings.broker_heartbeat_interval_ms
                if answer.should_shut_down
                else FENCED_PAUSE_MS
            )
        return self._update_fencing(answer.is_fenced, was_asked_for=wants_fence)

    def _lost_registration(self, code: ErrorCode) -> int:
        """Handle a refused broker epoch. Return the time to wait, in ms.

        The broker registers again only if its id is free. Otherwise it would displace the process
        that has replaced it.
        """
        image = self._metadata.image
        now_ms = self._environment.clock.monotonic_ms()
        if self._refused_ms is None:
            self._refused_ms = now_ms

        # After a hang, the image may be too old to show a successor. If the successor was
        # unregistered too, it must get the chance to register again first.
        hang_ms = (
            self._refused_ms
            - self._answered_ms
            - CUT_OFF_HEARTBEATS * self._settings.broker_heartbeat_interval_ms
        )
        has_waited = now_ms - self._refused_ms >= min(hang_ms, YIELD_MS_MAX)
        # An image from before this broker's own registration proves nothing.
        is_id_free = (
            self._settings.node_id not in image.brokers and image.offset > self.broker_epoch
        )
        if is_id_free and has_waited:
            logger.warning("this broker was unregistered (%s): registering again", code.name)
            self._refused_ms = None
            self._move(LifecycleState.REGISTERING)
            return 0
        if now_ms - self._refused_ms >= UNEXPLAINED_MS_MAX:
            self._replaced(
                f"the controller no longer accepts epoch {self.broker_epoch} of broker "
                f"{self._settings.node_id} ({code.name})"
            )
        return RETRY_PAUSE_MS_MIN

    def _update_fencing(self, is_fenced: bool, *, was_asked_for: bool) -> int:
        """Update the state from the response to a heartbeat.

        Return the time until the next heartbeat, in ms.
        """
        if is_fenced and self.state is LifecycleState.RUNNING:
            logger.warning("the controller fenced this broker")
            self._move(LifecycleState.FENCED)
        elif not is_fenced and self.state is LifecycleState.FENCED:
            logger.info("the controller unfenced this broker")
            self._move(LifecycleState.RUNNING)
            if not self._unfenced.done():
                self._unfenced.set_result(None)
        if is_fenced and not was_asked_for:
            return FENCED_PAUSE_MS
        return self._settings.broker_heartbeat_interval_ms
