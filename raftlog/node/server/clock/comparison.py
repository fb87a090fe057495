"""Keeps a node's `ClusterClock` up to date, and saves its time for the next start.

Each node regularly sends its machine's time to the active controller. This is its vote. The
response has the time on which the machines agree. A vote or response that was slow in transit is
ignored, because its time is outdated.

A starting node waits for the result before it writes timestamps. That wait is limited, so a node
also starts if no majority votes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any, Final

from raftlog.base.background import OccasionalWork, lasting
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import ApiError, UnsupportedVersion, error_for
from raftlog.base.ids import NO_NODE, NodeId
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.clocks import ClockReport, CompareClocksRequest, CompareClocksResponse
from raftlog.node.broker.cluster.controller_channel import ControllerChannel
from raftlog.node.core.clock_votes import TRANSIT_MS_MAX, VOTE_INTERVAL_MS
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.quorum.membership.controllers import Controllers
from raftlog.node.server.clock.cluster_clock import LONG_STOP_MS, ClusterClock
from raftlog.node.server.clock.saved_time import (
    estimate_saved_time,
    read_saved_time,
    write_saved_time,
)

# The first pause between votes while the time is unconfirmed. It backs off exponentially.
RETRY_PAUSE_MS_MIN: Final = 10
LOOK_INTERVAL_MS: Final = 2_000  # An idle node notices within this time that its clock was set.
REQUEST_TIMEOUT_MS: Final = 3_000
# A starting node waits up to this long until the controller has counted its vote.
FIRST_VOTE_WAIT_MS_MAX: Final = 30_000
# After that, it waits up to this long for the votes of a majority.
MAJORITY_WAIT_MS_MAX: Final = 2_000
SAVE_INTERVAL_MS: Final = 600_000
SAVE_DELAY_MS_MAX: Final = LOOK_INTERVAL_MS + REQUEST_TIMEOUT_MS
# The interval while deletion by age is delayed. A crash loses at most this much of the waiting.
DELAYED_SAVE_INTERVAL_MS: Final = 60_000
# The name under which the nodes of `raftlog up` vote. `broker.machine` can't have this value.
LOCAL_MACHINE: Final = "raftlog up"

logger = logging.getLogger(__name__)


class ClockComparison:
    """Compares this machine's clock with those of the other machines, in a background task.

    Call `resume` before the logs are opened and `start` after that. At a stop, call `save` and then
    `close`.
    """

    def __init__(
        self,
        clock: ClusterClock,
        settings: Settings,
        environment: Environment,
        *,
        controllers: Controllers,
        image: Callable[[], MetadataImage],
        is_local: bool,
    ) -> None:
        """With `is_local`, all nodes count as one machine, even without `broker.machine`."""
        self._clock = clock
        self.is_in_doubt = clock.is_in_doubt
        self._settings = settings
        self._files = environment.files
        self._controllers = controllers
        self._image = image
        self._is_local = is_local
        client_id = f"raftlog-clock-{settings.node_id}"
        self._channel = ControllerChannel(
            settings, environment, client_id=client_id, controllers=controllers
        )
        self.reconfigure_login = self._channel.login.reconfigure
        # Counts a vote at this node's own controller, if it has one, without a connection.
        self.count_here: Callable[[CompareClocksRequest], CompareClocksResponse] | None = None
        self._directories: Callable[[], Sequence[str]] = tuple
        self._leader_id = NO_NODE
        # The controller's monotonic time minus that of this node. With it, a vote says when it was
        # sent, so that the controller can ignore a late one.
        self._controller_lead_ms = 0
        self._can_controller_count = True
        self._has_voted = False
        self._wrong_clocks: dict[NodeId, int] = {}
        self._pause_ms = 0
        self._vote_due_ms = 0
        self._saved_ms = clock.monotonic_ms()
        self._was_corrected = False
        self._was_delayed = False
        self._woken = asyncio.Event()
        self._voted = asyncio.Event()
        self._saving = OccasionalWork(self._write, "saving the time")
        self._task: asyncio.Task[None] | None = None
        clock.on_jump = self._vote_soon

    def resume(self) -> None:
        """Let the clock continue from the node's last run."""
        saved = read_saved_time(self._files, self._settings.log_dirs)
        estimated = estimate_saved_time(self._files, self._settings.log_dirs)
        if last := saved or estimated:
            self._clock.resume(last)
        if saved is not None:
            # Kafka may have run on the directories since the time was saved.
            self._note_last_run(max(saved.next_ms, (estimated or saved).next_ms))
        self._clock.expect(self._machine_count())

    def _note_last_run(self, running_ms: int) -> None:
        """Tell the clock when the last run has ended at the latest. It was running at this time."""
        # After a crash, the node may have run until the next save was due.
        stopped_by_ms = running_ms + SAVE_INTERVAL_MS + SAVE_DELAY_MS_MAX
        now_ms = self._clock.wall_ms()
        is_clock_behind = now_ms < running_ms
        self._clock.stopped_by_ms = stopped_by_ms if is_clock_behind else min(stopped_by_ms, now_ms)

    def start(self, directories: Callable[[], Sequence[str]]) -> None:
        """`directories` returns the log directories that can be written."""
        self._directories = directories
        self._task = asyncio.get_running_loop().create_task(lasting(self._run, "comparing clocks"))

    def leader_is(self, node_id: NodeId) -> None:
        """Vote again: a new leader of the quorum has no votes yet."""
        self._channel.controller_is(node_id)
        self._leader_id = node_id
        self._can_controller_count = True
        self._vote_soon()

    async def wait_for_majority(self) -> None:
        """Return when the node may write timestamps. Call it once the metadata is up to date."""
        count = self._machine_count()
        self._clock.expect(count)
        if count > 1 and not self._clock.is_confirmed:
            self._vote_soon()
            await self._wait_for(lambda: self._has_voted, timeout_ms=FIRST_VOTE_WAIT_MS_MAX)
            await self._wait_for(lambda: self._clock.is_confirmed, timeout_ms=MAJORITY_WAIT_MS_MAX)
        self._clock.accept_short_stop()
        # Otherwise, after an early crash, the batches of this run would seem to be from the last.
        await self.save()

    async def _wait_for(self, is_done: Callable[[], bool], *, timeout_ms: int) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                while self._can_controller_count and not is_done():
                    self._voted.clear()
                    await self._voted.wait()

    def report(self) -> ClockReport:
        """Return the clocks that were wrong at the last vote. The local clock is read again."""
        ahead_ms = dict(self._wrong_clocks)
        ahead_ms.pop(self._settings.node_id, None)
        cluster_ms = self._clock.wall_ms()
        if self._clock.is_corrected:
            ahead_ms[self._settings.node_id] = self._clock.machine_ms() - cluster_ms
        return ClockReport(
            is_confirmed=self._clock.is_confirmed,
            ahead_ms=ahead_ms,
            now_ms=cluster_ms,
            delay_ms=self._clock.delay_ms,
            lacks_majority=self._clock.lacks_majority,
        )

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._channel.close()
        await self._saving.close()

    async def save(self) -> None:
        """Write the time for the next start."""
        self._saving.wake()
        await self._saving.settled()

    def _machine_count(self) -> int:
        """Return the number of the cluster's machines.

        A node without `broker.machine` counts as a machine of its own.
        """
        if self._is_local:
            return 1
        image = self._image()
        machines = {broker.machine for broker in image.brokers.values()}
        for voter in self._controllers.voters.ids - image.brokers.keys():
            registered = image.controllers.get(voter)
            machines.add(voter if registered is None else registered.machine)
        return max(1, len(machines))

    def _vote_soon(self) -> None:
        self._pause_ms = 0
        self._vote_due_ms = 0
        self._woken.set()

    async def _run(self) -> None:
        while True:
            self._woken.clear()
            self._clock.wall_ms()  # Reading the clock detects a jump.
            if self._leader_id != NO_NODE and self._clock.monotonic_ms() >= self._vote_due_ms:
                await self._vote_and_plan_next()
            self._log_correction()
            self._save_if_due()
            wait_ms = LOOK_INTERVAL_MS
            if self._leader_id != NO_NODE:
                wait_ms = min(wait_ms, self._vote_due_ms - self._clock.monotonic_ms())
            with contextlib.suppress(TimeoutError):
                # Add 1 ms, because the clock is rounded and the loop may wake slightly early.
                async with asyncio.timeout((wait_ms + 1) / 1000):
                    await self._woken.wait()

    async def _vote_and_plan_next(self) -> None:
        count = self._machine_count()
        self._clock.expect(count)
        is_counted = False
        try:
            # The first request to a controller only learns its monotonic clock.
            is_counted = await self._vote() or await self._vote()
        except UnsupportedVersion:
            self._can_controller_count = False  # It runs an earlier release, or Apache Kafka.
        except ApiError as error:
            logger.debug("can't compare the clock with those of the other nodes: %s", error)
        self._voted.set()
        if self._woken.is_set():
            return  # The leader or the clock has changed during the vote, so vote again at once.
        backoff_ms = max(2 * self._pause_ms, RETRY_PAUSE_MS_MIN)
        if not self._can_controller_count:
            self._pause_ms = VOTE_INTERVAL_MS
        elif self._clock.is_corrected or not is_counted:
            # Vote again soon. If all clocks were set, the others are about to vote for the new
            # time, and this node's correction must end then.
            self._pause_ms = min(backoff_ms, LOOK_INTERVAL_MS)
        elif count > 1 and not self._clock.is_confirmed:
            self._pause_ms = min(backoff_ms, VOTE_INTERVAL_MS)
        else:
            self._pause_ms = VOTE_INTERVAL_MS
        self._vote_due_ms = self._clock.monotonic_ms() + self._pause_ms

    async def _vote(self) -> bool:
        """Send this machine's time, and follow the result. Return False if a message was late."""
        clock = self._clock
        sent_ms = clock.monotonic_ms()
        request = CompareClocksRequest(
            node_id=self._settings.node_id,
            machine=LOCAL_MACHINE if self._is_local else self._settings.broker_machine or "",
            machine_ms=clock.machine_ms(),
            confirmed_ms=clock.confirmed_ms(),
            controller_ms=sent_ms + self._controller_lead_ms,
        )
        response = await self._send(request)
        received_ms = clock.monotonic_ms()
        self._controller_lead_ms = response.controller_ms - received_ms
        if not response.machine_count or received_ms - sent_ms > TRANSIT_MS_MAX:
            return False
        clock.follow(
            earliest_ms=response.earliest_ms,
            latest_ms=response.latest_ms,
            voter_count=response.machine_count,
        )
        self._has_voted = True
        self._wrong_clocks = {wrong.node_id: wrong.ahead_ms for wrong in response.wrong_clocks}
        return True

    async def _send(self, request: CompareClocksRequest) -> Any:
        """Return the response of the quorum's leader. Raises ApiError."""
        if self.count_here is not None and self._leader_id == self._settings.node_id:
            return self.count_here(request)
        api_key = ApiKey.RAFTLOG_COMPARE_CLOCKS
        response = await self._channel.request(
            api_key, asdict(request), timeout_ms=REQUEST_TIMEOUT_MS
        )
        if response.error_code:
            raise error_for(response.error_code)
        return response

    def _log_correction(self) -> None:
        clock = self._clock
        if clock.is_in_doubt():
            return
        ahead_ms = clock.machine_ms() - clock.wall_ms()
        if clock.is_corrected and not self._was_corrected:
            logger.warning(
                "the clock of this machine is %d s %s the cluster's time, "
                "which this node uses instead. "
                "Synchronize the clocks; `raftlog doctor` compares them",
                round(abs(ahead_ms) / 1000),
                "ahead of" if ahead_ms > 0 else "behind",
            )
        elif self._was_corrected and not clock.is_corrected:
            logger.info("the clock of this machine agrees with the cluster's time again")
        self._was_corrected = clock.is_corrected

    def _save_if_due(self) -> None:
        """Save the time regularly, and whenever a long delay of deletion begins or ends.

        The delay must be on disk, so that it continues after a crash.
        """
        now_ms = self._clock.monotonic_ms()
        delay_ms = self._clock.delay_ms
        is_delayed = delay_ms > LONG_STOP_MS
        has_delay_begun = is_delayed and not self._was_delayed
        if has_delay_begun:
            logger.info(
                "the clock is %d s past the last time that this node has seen. "
                "In case the clock is wrong, older data ages by that time only "
                "after this node has run for a while",
                delay_ms // 1000,
            )
        elif self._was_delayed and not is_delayed:
            logger.info("deletion by age follows the clock again")
        interval_ms = DELAYED_SAVE_INTERVAL_MS if is_delayed else SAVE_INTERVAL_MS
        if is_delayed != self._was_delayed or now_ms - self._saved_ms >= interval_ms:
            self._saved_ms = now_ms
            self._saving.wake()
        self._was_delayed = is_delayed

    async def _write(self) -> None:
        await write_saved_time(self._files, self._directories(), self._clock.saved())
