"""The archive coordinator records the restore points that a restore can return to.

It also deletes the restore points that are older than `archive.history.ms`.

Brokers have no common clock. So a restore point is defined by a sequence of steps, each of which
ends on all brokers before the next begins:

1. PAUSE: transactions can't commit for some milliseconds. After this step, each transaction has its
   commit markers in all its partitions, or in none. Aborts need no pause, because a restore aborts
   all open transactions.
2. REFERENCES: the brokers note everything that refers to records or removes them: the start
   offsets, and the ends of the groups' logs. Then the coordinator notes the metadata, which has the
   deletions of topics.
3. RECORDS: the brokers note the ends of the other logs. An application writes its output before it
   commits an offset or deletes its input. So these logs have the output for everything that step 2
   has noted.
4. RESUME: the brokers note the ends of the schema topics, which those records use. Transactions can
   commit again.
5. COLLECT: the brokers upload the records. Only then is the restore point written.

A new coordinator records a restore point at once. After that, a restore point is due when a change
has waited for most of `archive.interval.ms`, or sooner if a stopping broker or `raftlog cluster
archive` asks for one. If a step fails, the restore point is abandoned, and another one begins.

The coordinator works in rounds, which the questions between brokers call looks. In each, it deletes
old restore points, asks the brokers what has changed, and records a restore point if one is due.
`cuts.py` has the brokers' side.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from raftlog.base.config.topic import TopicConfig
from raftlog.base.errors import (
    ApiError,
    ObjectDamaged,
    ObjectMissing,
    RaftlogError,
    StoreError,
    error_for,
)
from raftlog.base.ids import NO_NODE, REMOTE_METADATA_TOPIC, NodeId, Offset, TopicId
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.slices import in_slices
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.archive_coordinator import ArchiveCoordinator
from raftlog.node.broker.archive.claim import archive_coordinator_of
from raftlog.node.broker.archive.cuts import Cuts, Obstacle
from raftlog.node.broker.archive.partition_progress import is_excluded
from raftlog.node.broker.cluster.broker_channels import BrokerChannels
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.archive.owners import Link
from raftlog.node.core.archive.restore_point_steps import Question, Step, StepAnswer
from raftlog.node.core.archive.restore_points import (
    Cut,
    RestorePoint,
    RestorePointId,
    restore_points_before,
)
from raftlog.node.core.archive.state import encode_state
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import RESOURCE_BROKER
from raftlog.node.storage.archive.archived_restore_points import (
    KEYS_PER_REQUEST,
    list_restore_points,
    read_restore_point,
)

RECORDING: Final = "recording a restore point in the archive"
# Changes wait for this share of `archive.interval.ms`. It is a little below `uploads.DUE_SHARE`, so
# that records are uploaded once, for the restore point, and not also on their own schedule.
DUE_SHARE: Final = 0.65
STEP_TIMEOUT_MS: Final = 5000
# The first pause between two questions about the uploads. It grows to `Archive.look_ms`.
COLLECT_MS_MIN: Final = 20
PARTITIONS_PER_SLICE: Final = 1000

logger = logging.getLogger(__name__)


class Recorder:
    """Records restore points. Each broker has one, idle unless it is the archive coordinator."""

    def __init__(
        self,
        archive: Archive,
        coordinator: ArchiveCoordinator,
        cuts: Cuts,
        metadata: MetadataFollower,
        channels: BrokerChannels,
    ) -> None:
        self._archive = archive
        self._coordinator = coordinator
        self._cuts = cuts
        self._metadata = metadata
        self._channels = channels
        self._restore_points: list[RestorePointId] = []  # Those in the store, the oldest first.
        self._listed_ms: int | None = None
        self._damaged: set[RestorePointId] = set()
        # The generation and the metadata offset of the last restore point that this broker
        # recorded.
        self._recorded: tuple[int, Offset] | None = None
        self._recorded_id: RestorePointId | None = None  # The name of that restore point.
        # The last monotonic time at which that restore point had the metadata.
        self._unchanged_ms = 0
        self._requested = asyncio.Event()
        # The rounds are numbered, so that a request can wait for one that began after it.
        self._begun_number = self._ended_number = self._succeeded_number = 0
        self._obstacle = ""  # Why the last round failed.

    async def answer(self, question: Question) -> StepAnswer:
        """Answer a question about restore points from another broker, or from this one."""
        if question.step not in (Step.REQUEST, Step.OUTCOME):
            return await self._cuts.answer(question)
        if not self._is_active():
            return StepAnswer(
                obstacle=f"broker {self._archive.settings.node_id} records no restore points"
            )
        if question.step is Step.REQUEST:
            self.request()
            return StepAnswer(look_number=self._begun_number + 1)
        if self._ended_number < question.look_number:
            return StepAnswer(holder="the archive coordinator is still at work")
        return StepAnswer(
            obstacle=self._obstacle if self._succeeded_number < question.look_number else ""
        )

    def request(self) -> None:
        """On the coordinator, record a restore point at once if anything has changed."""
        if self._is_active():
            self._requested.set()

    async def record_now(self) -> None:
        """Return when a restore point has everything that any broker committed before this call.

        The wait has no time limit. Raises Obstacle.
        """
        coordinator_id = archive_coordinator_of(self._metadata.image)
        look_number = (await self._ask(coordinator_id, Question(Step.REQUEST))).look_number
        question = Question(Step.OUTCOME, look_number=look_number)
        while (await self._ask(coordinator_id, question)).holder:  # noqa: ASYNC110
            await asyncio.sleep(COLLECT_MS_MIN / 1000)

    def behind_ms(self) -> int:
        """On the coordinator, return how long metadata changes have waited for a restore point."""
        now_ms = self._archive.clock.monotonic_ms()
        if self._is_active() and not self._has_metadata():
            return max(1, now_ms - self._unchanged_ms)
        self._unchanged_ms = now_ms
        return 0

    def _is_active(self) -> bool:
        return self._coordinator.is_active and self._archive.history.is_on

    def _has_metadata(self) -> bool:
        """Return True if this broker's last restore point has all urgent metadata changes."""
        if self._recorded is None:
            return False
        generation, offset = self._recorded
        return (
            generation == self._archive.claim.generation
            and offset >= self._coordinator.urgent_offset
        )

    async def run(self) -> None:
        archive = self._archive
        failure_count = 0
        self._unchanged_ms = archive.clock.monotonic_ms()
        while True:
            self._begun_number += 1
            try:
                if self._is_active():
                    await self._look()
                    self._succeeded_number = self._begun_number
                else:
                    self._recorded = self._listed_ms = None
                    # Otherwise the pause below would end at once, for ever.
                    self._requested.clear()
                    self._unchanged_ms = archive.clock.monotonic_ms()
                archive.history.holder = ""
                failure_count = 0
            except (Obstacle, StoreError) as error:
                failure_count += 1
                # List the restore points again. This one may have been written after all, or the
                # operator may delete old ones from a full store.
                self._listed_ms = None
                self._obstacle = str(error)
                self._held_back(self._obstacle)
            self._ended_number = self._begun_number
            pause_ms = max(
                archive.look_ms, archive.retry_ms(failure_count) - archive.clock.monotonic_ms()
            )
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_ms / 1000):
                    await self._requested.wait()

    def _held_back(self, reason: str) -> None:
        if reason != self._archive.history.holder:
            logger.debug("the next restore point of the archive is held back: %s", reason)
        self._archive.history.holder = reason

    async def _look(self) -> None:
        """Delete old restore points, and record a new one if it is due.

        Raises Obstacle, StoreError.
        """
        archive = self._archive
        is_requested = self._requested.is_set()
        self._requested.clear()
        await self._give_up_old()
        if self._recorded is not None and await self._is_last_lost(reads=is_requested):
            self._recorded = None
        waiting_ms = max(self.behind_ms(), await self._tell_brokers())
        recorded_generation, _ = self._recorded or (None, None)
        is_first = recorded_generation != archive.claim.generation
        is_due = waiting_ms >= DUE_SHARE * archive.settings.archive_interval_ms
        if is_first or is_due or (is_requested and waiting_ms):
            await self._record()
            await self._give_up_old()
            await self._tell_brokers()

    async def _is_last_lost(self, *, reads: bool) -> bool:
        """Return True if the store has lost the last restore point that this broker recorded.

        Without this check, an idle cluster would never replace that restore point.
        """
        if self._recorded_id is None or self._recorded_id not in self._restore_points:
            return True
        try:
            if reads:  # Otherwise an idle cluster would send more requests.
                await read_restore_point(self._archive.store, self._recorded_id)
        except ObjectMissing, ObjectDamaged:
            return True
        return False

    # --- Old restore points ---

    async def _give_up_old(self) -> None:
        """Delete the expired restore points.

        Only then may brokers delete what those restore points needed.
        """
        archive = self._archive
        clock = self._archive.clock
        if (
            self._listed_ms is None
            or clock.monotonic_ms() - self._listed_ms >= archive.settings.archive_interval_ms
        ):
            self._restore_points = await list_restore_points(archive.store)
            self._listed_ms = clock.monotonic_ms()
        history_ms = archive.settings.archive_history_ms
        before_ms = clock.trusted_wall_ms(history_ms) - history_ms
        if history_ms:
            expired = restore_points_before(self._restore_points, before_ms, now_ms=clock.wall_ms())
        else:
            expired = self._restore_points[:-1]
        if old := expired[:KEYS_PER_REQUEST]:
            await archive.claim.confirm()
            await archive.store.delete([restore_point_id.key for restore_point_id in old])
            del self._restore_points[: len(old)]
        await self._protect_from_oldest()

    async def _protect_from_oldest(self) -> None:
        """Tell `History` the oldest readable restore point.

        When in doubt, it keeps an earlier one.
        """
        archive = self._archive
        self._damaged.intersection_update(self._restore_points)
        for oldest in (each for each in self._restore_points if each not in self._damaged):
            try:
                await archive.history.begin_at(oldest)
                return
            except ObjectMissing:
                self._listed_ms = None
                return
            except ObjectDamaged:
                await self._confirm_damage(oldest)
                if oldest not in self._damaged:
                    return

    async def _confirm_damage(self, restore_point_id: RestorePointId) -> None:
        """Read a restore point again, because it may have been damaged in transit.

        If it is really damaged, no restore can use it, so no records are kept for it.
        """
        try:
            await self._archive.history.begin_at(restore_point_id)
        except ObjectDamaged as error:
            logger.warning("%s. No restore can return to that restore point", error)
            self._damaged.add(restore_point_id)
            if restore_point_id == self._restore_points[-1]:
                self._recorded = None

    async def _tell_brokers(self) -> int:
        """Tell all brokers which restore points there are.

        Return for how long their changes have waited.
        """
        newest = self._restore_points[-1] if self._restore_points else None
        answers = await self._ask_all(Question(Step.LOOK, newest, self._archive.history.oldest))
        return max((answer.waiting_ms for answer in answers), default=0)

    # --- Recording ---

    async def _record(self) -> None:
        archive = self._archive
        link = await archive.claim.confirm()
        await self._require_all(
            self._metadata.image,
            lambda _topic_id, _index, leader: leader != NO_NODE,
            "has no leader",
        )
        # Write the state first. Notes on deleted topics that are newer than this restore point
        # would make another restore point necessary.
        await self._coordinator.write_changes()

        number = 1 + max((each.number for each in self._restore_points), default=0)
        restore_point_id = RestorePointId(link.generation, number, archive.clock.wall_ms())
        begun_ms = archive.clock.monotonic_ms()
        try:
            image = await self._cut(restore_point_id)
            cuts = await self._collect(restore_point_id, image)
        except Obstacle:
            # Let the brokers end their pause and release their cuts without a timeout.
            with suppress(Obstacle):
                await self._ask_all(Question(Step.CANCEL, restore_point_id))
            raise

        await self._write(restore_point_id, link, image, cuts)
        self._restore_points = sorted([*self._restore_points, restore_point_id])
        self._recorded = (link.generation, image.offset)
        self._recorded_id = restore_point_id
        self._unchanged_ms = begun_ms

    async def _cut(self, restore_point_id: RestorePointId) -> MetadataImage:
        """Take the first four steps, and return the metadata of the restore point."""
        await self._ask_all(Question(Step.PAUSE, restore_point_id))
        answers = await self._ask_all(Question(Step.REFERENCES, restore_point_id))
        # The metadata must have each topic that any broker knows, because the topic may hold an
        # application's output.
        known_offset = max(answer.metadata_offset for answer in answers)
        try:
            image = await self._metadata.wait_for(
                lambda image: image.offset >= known_offset, timeout_ms=STEP_TIMEOUT_MS
            )
        except ApiError:
            raise Obstacle("the archive coordinator's metadata is out of date") from None
        await self._ask_all(Question(Step.RECORDS, restore_point_id))
        await self._ask_all(Question(Step.RESUME, restore_point_id))
        return image

    async def _collect(self, restore_point_id: RestorePointId, image: MetadataImage) -> list[Cut]:
        """Wait until the archive has the records of all cuts."""
        archive = self._archive
        question = Question(Step.COLLECT, restore_point_id, metadata_offset=image.offset)
        cuts: list[Cut] = []
        pause_ms: float = COLLECT_MS_MIN
        waiting = self._broker_ids()
        while waiting:
            await asyncio.sleep(pause_ms / 1000)
            pause_ms = min(pause_ms * 1.25, archive.look_ms)
            if not self._is_active():
                raise Obstacle("another broker has become the archive coordinator")
            answers = dict(zip(waiting, await self._ask_all(question, waiting), strict=True))
            cuts += (cut for answer in answers.values() for cut in answer.cuts)
            waiting = [node_id for node_id, answer in answers.items() if answer.holder]
            if waiting and pause_ms == archive.look_ms:
                self._held_back(answers[waiting[0]].holder)
        return cuts

    async def _write(
        self, restore_point_id: RestorePointId, link: Link, image: MetadataImage, cuts: list[Cut]
    ) -> None:
        """Write the restore point if each archived partition of its metadata has exactly one cut.

        A partition whose leader has changed during the steps may have two cuts, or none.
        """
        archive = self._archive
        found = {(cut.topic_id, cut.partition) for cut in cuts}
        if len(found) < len(cuts):
            raise Obstacle("a partition has got another leader")
        await self._require_all(
            image, lambda topic_id, index, _: (topic_id, index) in found, "has got another leader"
        )
        # This writes the notes on the topics that were deleted before the restore point.
        await self._coordinator.write_changes()
        state = await in_slices(encode_state(self._coordinator.head_of(image, link), image))
        restore_point = RestorePoint(
            id=restore_point_id, metadata_offset=image.offset, state=state, cuts=cuts
        )
        if (await archive.claim.confirm()).generation != link.generation:
            raise Obstacle("the archive was claimed again")
        await archive.put_checked(restore_point_id.key, restore_point.encode())

    async def _require_all(
        self, image: MetadataImage, is_fine: Callable[[TopicId, int, NodeId], bool], otherwise: str
    ) -> None:
        """Raise Obstacle unless `is_fine` accepts each partition that is archived.

        `is_fine` gets the topic id, the partition index and the leader.
        """
        settings = self._archive.settings
        count = 0
        for name, topic in image.topics.items():
            for index, partition in topic.partitions.items():
                if name != REMOTE_METADATA_TOPIC and not is_fine(
                    topic.topic_id, index, partition.leader
                ):
                    config = TopicConfig.resolve(settings, image.topic_configs(name))
                    if config.remote_storage_enable or not is_excluded(name, settings):
                        raise Obstacle(f"{name}-{index} {otherwise}")
                count += 1
                if count % PARTITIONS_PER_SLICE == 0:
                    await asyncio.sleep(0)

    # --- Asking ---

    def _broker_ids(self) -> list[NodeId]:
        """Return the brokers that take part. A fenced one leads no partition."""
        own_id = self._archive.settings.node_id
        brokers = self._metadata.image.brokers
        return sorted(
            node_id for node_id, broker in brokers.items() if node_id == own_id or not broker.fenced
        )

    async def _ask_all(
        self, question: Question, node_ids: list[NodeId] | None = None
    ) -> list[StepAnswer]:
        """Return when all brokers have answered. Raises Obstacle."""
        asked: list[Awaitable[StepAnswer]] = [
            self._ask(node_id, question) for node_id in node_ids or self._broker_ids()
        ]
        answers = []
        for result in await asyncio.gather(*asked, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            answers.append(result)
        return answers

    async def _ask(self, node_id: NodeId, question: Question) -> StepAnswer:
        """Return one broker's answer. Raises Obstacle if it has none, or names an obstacle."""
        if node_id == self._archive.settings.node_id:
            answer = await self.answer(question)
        else:
            try:
                answer = await self._ask_other(node_id, question)
            except (RaftlogError, ValueError) as error:
                raise Obstacle(f"broker {node_id} does not answer: {error}") from None
        if answer.obstacle:
            raise Obstacle(answer.obstacle)
        return answer

    async def _ask_other(self, node_id: NodeId, question: Question) -> StepAnswer:
        """Send a question as a config name in DescribeConfigs. The values are the answer."""
        resource = {
            "resource_type": RESOURCE_BROKER,
            "resource_name": str(node_id),
            "configuration_keys": [question.encode()],
        }
        response = await self._channels.request(
            node_id, ApiKey.DESCRIBE_CONFIGS, {"resources": [resource]}, timeout_ms=STEP_TIMEOUT_MS
        )
        (result,) = response.results
        if result.error_code:
            raise error_for(result.error_code)
        return StepAnswer.decode(config.value for config in result.configs)
