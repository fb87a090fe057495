"""The state machine of the quorum.

Every voter applies the committed records; the active controller also decides requests.

Invariant: `Controller.image` contains only committed records, and changes by whole batches.
Requests are decided on a separate working image (see decisions.py), which starts from the committed
image whenever this controller becomes active.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.ids import NodeId, Offset
from raftlog.node.controller.decisions import Decide, Decisions, Proposals
from raftlog.node.controller.faults import Faults
from raftlog.node.controller.fencing import Connection, Fencing, Voters
from raftlog.node.controller.leadership import PreferredLeaders
from raftlog.node.controller.recovery import Recovery
from raftlog.node.controller.timers import Timers
from raftlog.node.core.controller import tokens
from raftlog.node.core.controller.cluster_defaults import (
    decide_cluster_defaults,
    decide_topic_defaults,
)
from raftlog.node.core.controller.features import decide_first_records
from raftlog.node.core.controller.recovery import UNCLEAN, decide_elect_leaders, preview_elections
from raftlog.node.core.decision import Deciding, Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import bootstrap_records
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage, difference
from raftlog.node.core.metadata.operator_log import log_lines
from raftlog.node.core.metadata.replay import apply_in_slices
from raftlog.node.core.metadata.requesters import Requester
from raftlog.node.quorum.states import CommittedBatch, Leadership
from raftlog.node.storage.disk.free_space import has_room_for_new_metadata

type Listener = Callable[[MetadataImage, MetadataDelta], None]
type Reply = Mapping[str, Any]

_FINISHED: Final = object()

logger = logging.getLogger(__name__)


class Log(Proposals, Voters, Protocol):
    """The part of `quorum.Quorum` that the controller uses."""

    def on_peer_closed(self, callback: Callable[[NodeId], None]) -> None: ...

    def write_voters(self) -> None: ...


class Controller:
    """The controller of one node.

    Pass it to the Quorum, then call `attach` with that Quorum. The quorum calls `apply`,
    `load_snapshot`, `take_snapshot` and `leadership_changed`.
    """

    def __init__(
        self,
        settings: Settings,
        environment: Environment,
        *,
        cluster_id: str,
        on_leadership: Callable[[Leadership], None] = lambda leadership: None,
    ) -> None:
        self.image = MetadataImage()
        self.leadership = Leadership()
        # The first records of an empty log.
        self.bootstrap: Sequence[r.MetadataRecord] = bootstrap_records()
        self._on_leadership = on_leadership
        self._settings = settings
        self._clock = environment.clock
        self._log: Log
        self._listeners: list[Listener] = []
        self._registration_offsets: dict[NodeId, Offset] = {}
        self._timers = Timers()  # They run while this controller is active.
        self._files = environment.files
        self._decisions = Decisions(
            settings, environment.clock, deactivate=self._deactivate, has_room=self._has_room
        )
        self._fencing = Fencing(
            settings,
            self._clock,
            cluster_id=cluster_id,
            decisions=self._decisions,
            timers=self._timers,
        )
        self._faults = Faults(
            settings, self._clock, decisions=self._decisions, fencing=self._fencing
        )
        self._leaders = PreferredLeaders(
            settings,
            self._clock,
            decisions=self._decisions,
            timers=self._timers,
            unfit_leaders=self._faults.unfit_leaders,
        )
        self._recovery = Recovery(
            settings, self._clock, decisions=self._decisions, timers=self._timers
        )

    def attach(self, log: Log) -> None:
        """Set the quorum. Must be called before it is started."""
        self._log = log
        self._decisions.attach(log)
        self._fencing.attach(log)
        log.on_peer_closed(self._fencing.peer_closed)

    def subscribe(self, listener: Listener) -> None:
        """Call `listener` with each new image. It must not raise an exception and must be quick."""
        self._listeners.append(listener)

    @property
    def is_active(self) -> bool:
        return self._decisions.image is not None

    def submit(
        self, decide: Decide, *, at_once: bool = False, by: Requester | None = None
    ) -> asyncio.Future[Any]:
        """Decide now, and answer once the decision is committed: see `Decisions.submit`."""
        return self._decisions.submit(decide, at_once=at_once, by=by)

    def note_request(self, by: Requester) -> None:
        """Store and log a request whose change is no decision. Raises as `Decisions.submit`."""
        self._decisions.submit_own(lambda image: Decision([r.NoOpRecord()], None), by=by)

    def register(self, request: Any) -> asyncio.Future[Reply]:
        """Register a broker. Raises as `Decisions.submit`."""
        return self.submit(lambda image: self._fencing.decide_register(image, request))

    def heartbeat(self, request: Any, connection: Connection | None) -> asyncio.Future[Reply]:
        """Answer the heartbeat of a broker.

        `connection` is None if it comes from this process. Raises as `Decisions.submit`.
        """
        offset = self._registration_offsets.get(request.broker_id, request.broker_epoch)
        working = self._decisions.image
        self._fencing.note_heartbeat(request.broker_id, request.broker_epoch)
        # If no uncommitted decision has changed this broker, the reply need not wait for a commit.
        is_settled = working is not None and (
            working.brokers.get(request.broker_id) == self.image.brokers.get(request.broker_id)
        )
        wants_reports = self.is_active and self._faults.note_heartbeat(
            request, committed=self.image
        )

        def decide(image: MetadataImage) -> Deciding[r.MetadataRecord, dict[str, Any]]:
            decision = yield from self._fencing.decide_heartbeat(
                image, request, registration_offset=offset
            )
            if wants_reports:
                decision.reply["wants_reports"] = True
            return decision

        future = self._decisions.submit(decide, is_settled=is_settled)
        if connection is not None:
            self._fencing.track(connection, request.broker_id, request.broker_epoch, future)

        broker = None if working is None else working.brokers.get(request.broker_id)
        if broker is not None and broker.fenced and not request.want_fence:
            # This heartbeat may unfence the broker. Elect in the same log entry, so that the broker
            # leads its partitions as soon as it serves clients.
            self._recovery.check()
        return future

    def report_log_ends(self, request: Any) -> asyncio.Future[Reply]:
        """Accept a broker's report about partitions without a leader.

        Raises as `Decisions.submit`.
        """
        return self.submit(lambda image: self._recovery.decide_report(image, request))

    def report_links(self, request: Any) -> Reply:
        """Accept a broker's report about its progress. Raises NotController, StaleBrokerEpoch."""
        return self._faults.report(request, committed=self.image)

    async def elect_leaders(self, request: Any, *, by: Requester | None = None) -> Reply:
        """Answer ElectLeaders. Raises as `Decisions.submit`."""
        if request.election_type == UNCLEAN:
            await self._recovery.wait_for_reports(request)
        reply: Reply = await self.submit(
            lambda image: decide_elect_leaders(
                image, request, settings=self._settings, reports=self._recovery.reports
            ),
            by=by,
        )
        return reply

    async def preview_elections(self, request: Any) -> Reply:
        """Return the winners of an unclean election, as a dry run. Raises as `Decisions.submit`."""
        await self._recovery.wait_for_reports(request)
        reply: Reply = await self.submit(
            lambda image: preview_elections(image, request, reports=self._recovery.reports)
        )
        return reply

    async def close(self) -> None:
        """Stop deciding. Open requests fail with NotController."""
        self._deactivate("the node is shutting down")
        self._fencing.close()

    def apply(self, batch: CommittedBatch) -> Iterator[None] | None:
        """Apply the next committed batch.

        A short batch is applied at once, and the result is None. Otherwise the caller must run the
        returned iterator to its end. `image` has either all of the batch or none of it.

        Raises MetadataRecordError if this release can't read the batch. The voter must stop then.
        """
        slices = self._apply(batch)
        return None if next(slices, _FINISHED) is _FINISHED else slices

    def _apply(self, batch: CommittedBatch) -> Iterator[None]:
        def records() -> Iterator[r.MetadataRecord]:
            for offset, value in enumerate(batch.records, batch.base_offset):
                record = r.decode(value)
                if isinstance(record, r.RegisterBrokerRecord):
                    self._registration_offsets[record.broker_id] = offset
                yield record

        before = self.image
        image, delta = yield from apply_in_slices(
            before, records(), offset=batch.end_offset, epoch=batch.epoch
        )
        self.image = image
        if self.is_active and batch.records:
            self._decisions.applied(self.image, record_count=len(batch.records), epoch=batch.epoch)
            self._leaders.follow(before, self.image, delta)
            self._recovery.follow(delta)
            self._follow_with_defaults(delta)
            for line in log_lines(before, self.image, delta):
                logger.info("%s", line)
        self._publish(delta)

    def load_snapshot(
        self, records: Iterable[bytes], *, end_offset: Offset, epoch: int
    ) -> Iterator[None]:
        """Replace the image by that of a snapshot, in slices."""
        image, _ = yield from apply_in_slices(
            MetadataImage(), map(r.decode, records), offset=end_offset, epoch=epoch
        )
        yield
        before = self.image
        self.image = image
        # A snapshot does not say where each registration was, so assume the latest possible offset.
        self._registration_offsets = dict.fromkeys(self.image.brokers, end_offset - 1)
        self._publish(difference(before, self.image))

    def take_snapshot(self) -> Iterable[bytes] | None:
        """Return the records of the current image, or None inside a metadata transaction.

        Kafka refuses a snapshot that contains a part of a transaction.
        """
        image = self.image  # Immutable, so later batches do not change the snapshot.
        if image.transaction is not None:
            return None
        version = image.metadata_version
        return (
            r.encode(record, metadata_version=version)
            for record in image.snapshot_records(with_history=True)
        )

    def leadership_changed(self, leadership: Leadership) -> None:
        """Become active or inactive. Open decisions never carry over into a new epoch."""
        before = self.leadership
        self.leadership = leadership
        if before.active and (not leadership.active or leadership.epoch != before.epoch):
            self._deactivate("leadership was lost")
        if leadership.active and not self.is_active:
            self._activate()
        self._fencing.note_leadership(leadership)
        self._on_leadership(leadership)

    def _publish(self, delta: MetadataDelta) -> None:
        for listener in self._listeners:
            listener(self.image, delta)

    def _activate(self) -> None:
        logger.info("this node is the active controller in epoch %d", self.leadership.epoch)
        self._decisions.begin(self.image, self.leadership.epoch)

        # The previous controller left a transaction open. Abort it first, or all later records
        # would become part of it.
        if self.image.transaction is not None:
            abort = r.AbortTransactionRecord(reason="Its controller is no longer active")
            self._decisions.submit_own(lambda image: Decision([abort], None), at_once=False)
        if not self.image.features:
            # Bootstrap the empty log, and write the voters first. A later controller that finds the
            # bootstrap records does not come here again.
            asyncio.get_running_loop().call_soon(self._log.write_voters)
            self._decisions.submit_own(
                lambda image: decide_first_records(image, self.bootstrap, settings=self._settings),
                at_once=False,
            )

        self._store_defaults(decide_cluster_defaults)
        self._fencing.begin(self.image)
        self._faults.begin()
        self._leaders.begin()
        self._recovery.begin(self.image)
        self._timers.every(
            self._settings.delegation_token_expiry_check_interval_ms, self._remove_expired_tokens
        )

    def _has_room(self, image: MetadataImage) -> bool:
        """True if the metadata may grow. One full machine does not stop the others."""
        are_all_full = self._faults.are_all_full(image)
        return not are_all_full or has_room_for_new_metadata(self._files, self._settings)

    def _deactivate(self, reason: str) -> None:
        self._timers.cancel()
        self._fencing.end()
        self._decisions.end(reason)

    def _follow_with_defaults(self, delta: MetadataDelta) -> None:
        if delta.changed_brokers or (r.RESOURCE_BROKER, "") in delta.changed_configs:
            self._store_defaults(decide_cluster_defaults)
            return
        altered = (name for kind, name in delta.changed_configs if kind == r.RESOURCE_TOPIC)
        if names := sorted(delta.changed_topics.union(altered)):
            self._store_defaults(partial(decide_topic_defaults, names=names))

    def _store_defaults(self, decider: Callable[..., Decision[r.MetadataRecord, None]]) -> None:
        decide = partial(decider, settings=self._settings)
        if decide(self.image).records:
            self._timers.after(0, partial(self._decisions.submit_own, decide))

    def _remove_expired_tokens(self) -> None:
        self._decisions.submit_own(
            lambda image: tokens.decide_remove_expired(image, now_ms=self._clock.trusted_wall_ms())
        )
