"""Turns decisions into entries of the metadata log, and sends their replies after the commit.

Invariant: no reply reports a change that is not committed. A request passes through these steps:

1. It is decided on the working image: the committed image plus all earlier decisions of this epoch.
2. Its records are applied to the working image, so that the next request sees them.
3. It waits briefly for more decisions, and they are proposed together as one entry of the log.
4. Its reply is sent when that entry is committed and applied on this node. A reply without records
   waits for the earlier entries, because it may depend on them.

If the controller loses leadership, it drops the working image, and open requests get
NOT_CONTROLLER.

A decision about thousands of partitions takes many turns of the event loop. The working image has
either all of it or none of it. Later requests wait until it is made, except for heartbeats that
change nothing: without an answer to those, brokers would look for another controller.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Generator, Sequence
from itertools import islice
from typing import Any, Final, Protocol

from msgspec import Struct, field

from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import (
    ApiError,
    NotController,
    PolicyViolation,
    RecordListTooLarge,
    RequestTimedOut,
)
from raftlog.base.ids import ControllerEpoch, Offset
from raftlog.base.slices import SliceScheduler
from raftlog.node.core.controller.restarts import Restarts
from raftlog.node.core.decision import Deciding, Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.events import Change, Reasons
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.operator_log import summary_of
from raftlog.node.core.metadata.replay import apply_in_slices
from raftlog.node.core.metadata.requesters import Requester, is_worth_naming, with_requester

# The limits of one log entry. This many records take 5 ms. A larger decision becomes a metadata
# transaction over several entries.
ENTRY_RECORDS_MAX: Final = 1000
ENTRY_BYTES_MAX: Final = 2 * 1024 * 1024
RECORD_BYTES_MAX: Final = 1024 * 1024
# Requests that wait for their commit. Further ones get an error and must be repeated.
REPLIES_WAITING_MAX: Final = 20_000
STEPS_AT_ONCE_MAX: Final = 8  # A decision of more steps is made in later turns of the event loop.
ENCODED_PER_STEP: Final = 50  # Encoding this many records takes 0.5 ms.

type Decide = Callable[
    [MetadataImage], Decision[r.MetadataRecord, Any] | Deciding[r.MetadataRecord, Any]
]

# The records that programs add in unlimited numbers. See node/core/margin.py.
_ADDING: Final = frozenset({r.PartitionRecord, r.AccessControlEntryRecord, r.DelegationTokenRecord})
_FINISHED: Final = object()

logger = logging.getLogger(__name__)
audit_log = logging.getLogger("raftlog.audit")  # One line for each change that a client has made.


class Proposals(Protocol):
    """The part of `quorum.Quorum` that accepts new entries."""

    def propose(
        self, records: Sequence[bytes], *, epoch: ControllerEpoch
    ) -> asyncio.Future[Offset]: ...

    def resign(self, epoch: ControllerEpoch) -> None: ...


class _Queued(Struct):
    """A request that is being decided, or is queued behind one."""

    steps: Generator[None]
    future: asyncio.Future[Any]


class _Waiting(Struct):
    """A decision whose reply waits for a commit.

    If it has no records, it waits for the commit of the earlier decisions.
    """

    records: Sequence[bytes]
    reply: Any
    future: asyncio.Future[Any]
    audit_line: str = ""


class _Entry(Struct, eq=False):
    """A proposed entry, and the replies to send after its commit."""

    records: list[bytes] = field(default_factory=list)
    replies: list[_Waiting] = field(default_factory=list)


class Decisions:
    """The open decisions of the active controller.

    `image` is the working image, None while this controller is not active. `restarts` changes
    together with it.
    """

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        *,
        deactivate: Callable[[str], None],
        has_room: Callable[[MetadataImage], bool] = lambda _image: True,
    ) -> None:
        """Create the queue of an inactive controller.

        `deactivate` is called if an entry can't be written. The controller must stop then, because
        its later decisions depend on that entry. `has_room` tells whether the metadata may grow.
        """
        self.image: MetadataImage | None = None
        self.restarts = Restarts(settings)
        self._settings = settings
        self._deactivate = deactivate
        self._has_room = has_room
        self._log: Proposals
        self._epoch: ControllerEpoch = 0
        self._slices = SliceScheduler(clock)
        self._queue: deque[_Queued] = deque()  # The first one is being decided.
        self._deciding: asyncio.Future[None] | None = None
        self._pending: deque[_Waiting] = deque()  # Decided, but not proposed yet.
        self._pending_records = 0
        # Proposed in this epoch and not applied yet, in log order.
        self._in_flight: deque[_Entry] = deque()
        self._linger: asyncio.TimerHandle | None = None

    def attach(self, log: Proposals) -> None:
        """Set the log to write to."""
        self._log = log

    def begin(self, image: MetadataImage, epoch: ControllerEpoch) -> None:
        """Decide from now on, beginning with the committed image."""
        self.image = image
        self._epoch = epoch

    def end(self, reason: str) -> None:
        """Stop deciding. Open requests fail with NotController."""
        self.image = None
        self.restarts.clear()
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None
        if self._deciding is not None:
            self._deciding.cancel()
            self._deciding = None
        waiting = [reply.future for entry in self._in_flight for reply in entry.replies]
        waiting += [each.future for each in self._pending] + [each.future for each in self._queue]
        self._queue.clear()
        self._in_flight.clear()
        self._pending.clear()
        self._pending_records = 0
        for future in waiting:
            if not future.done():
                future.set_exception(NotController(reason))

    def submit(
        self,
        decide: Decide,
        *,
        at_once: bool = False,
        is_settled: bool = False,
        by: Requester | None = None,
    ) -> asyncio.Future[Any]:
        """Decide now, or after the decisions that are being made.

        The future gets the reply when the decision is committed and applied here.

        The errors below, and those of the decider, are raised at once or by the future.

        Args:
            at_once: Propose the records without lingering for more decisions.
            is_settled: No open decision affects this one. If it changes nothing, its reply does not
                wait for them.
            by: The client that asks. It is stored with the records, and logged after the commit.

        Raises:
            NotController: This controller is not active. The decision may still take effect.
            RequestTimedOut: Too many requests are waiting.
            RecordListTooLarge: A record exceeds RECORD_BYTES_MAX.
            PolicyViolation: The decision adds something, and all disks are full.
        """
        if self.image is None:
            raise NotController(f"node {self._settings.node_id} is not the active controller")
        in_flight_count = sum(len(entry.replies) for entry in self._in_flight)
        if len(self._queue) + len(self._pending) + in_flight_count >= REPLIES_WAITING_MAX:
            raise RequestTimedOut("too many requests are waiting for the metadata log")

        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        if is_settled and self._answer_early(decide, self.image, future):
            return future

        steps = self._decide(decide, future, at_once=at_once, by=by)
        # Start only if the queue is empty: each decision must see the result of the one before.
        if not self._queue:
            for _ in range(STEPS_AT_ONCE_MAX):
                if next(steps, _FINISHED) is _FINISHED:
                    return future
        self._queue.append(_Queued(steps, future))
        if self._deciding is None:
            self._deciding = self._slices.run(self._decide_queued())
        return future

    def _answer_early(
        self, decide: Decide, image: MetadataImage, future: asyncio.Future[Any]
    ) -> bool:
        """Answer if the decision takes a single step and changes nothing."""
        decided = decide(image)
        if not isinstance(decided, Decision):
            try:
                next(decided)
            except StopIteration as stop:
                decided = stop.value
            else:
                decided.close()
                return False
        if decided.records:
            return False
        future.set_result(decided.reply)
        return True

    def _decide_queued(self) -> Generator[None]:
        """Make the queued decisions, one after the other."""
        while self._queue:
            queued = self._queue[0]
            try:
                yield from queued.steps
            except Exception as error:
                if not isinstance(error, ApiError):
                    logger.exception("could not decide a request")
                if not queued.future.done():
                    queued.future.set_exception(error)
            self._queue.popleft()
            yield
        self._deciding = None

    def _decide(
        self, decide: Decide, future: asyncio.Future[Any], *, at_once: bool, by: Requester | None
    ) -> Generator[None]:
        """Make a decision in small steps. The working image changes only once it is complete."""
        image = self.image
        assert image is not None
        decided = decide(image)
        decision = decided if isinstance(decided, Decision) else (yield from decided)
        if not decision.records:
            # The reply may depend on earlier decisions that are not committed yet.
            self._reply_in_order(_Waiting((), decision.reply, future))
            return

        if not _ADDING.isdisjoint(map(type, decision.records)) and not self._has_room(image):
            raise PolicyViolation(
                "the disks of the cluster are nearly full, so no topic, partition, ACL or token "
                "can be added until there is room; run `raftlog doctor`"
            )

        records = decision.records
        requester = by if by is not None and is_worth_naming(by, records) else None
        if requester is not None:
            records = with_requester(requester, records)

        # Encode first: if a record is too large, the working image must stay unchanged.
        encoded = yield from _encode(records, metadata_version=image.metadata_version)
        changed, delta = yield from apply_in_slices(
            image, records, offset=image.offset + len(encoded), epoch=self._epoch
        )
        audit_line = ""
        if requester is not None:
            change = Change(image, changed, Reasons(), offset=0, time_ms=0, requester=requester)
            audit_line = requester.line((yield from summary_of(change.events(delta))))
        yield from self.restarts.follow(image, changed, delta)
        self.image = changed
        self._pending.append(_Waiting(encoded, decision.reply, future, audit_line))
        self._pending_records += len(encoded)

        if at_once or self._pending_records >= ENTRY_RECORDS_MAX:
            yield from self._propose_pending()
        elif self._linger is None:
            delay_s = self._settings.controller_quorum_append_linger_ms / 1000
            # A deque without capacity runs the generator to its end.
            self._linger = asyncio.get_running_loop().call_later(
                delay_s, lambda: deque(self._propose_pending(), maxlen=0)
            )

    def submit_own(
        self, decide: Decide, *, at_once: bool = True, by: Requester | None = None
    ) -> asyncio.Future[Any]:
        """Submit a decision that no client waits for, and ignore errors.

        Only timers may use `at_once`. It calls the quorum, which is not allowed from inside one of
        the quorum's callbacks.
        """
        future = self.submit(decide, at_once=at_once, by=by)
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        return future

    def resign(self, reason: str) -> None:
        """Stop being the active controller. Do not call this from the quorum's callbacks."""
        self._deactivate(reason)
        self._log.resign(self._epoch)

    def applied(self, image: MetadataImage, *, record_count: int, epoch: ControllerEpoch) -> None:
        """Note that the oldest open entry is committed. `image` is the result."""
        # In its epoch only the active controller proposes entries.
        entry = self._in_flight.popleft()
        assert epoch == self._epoch
        assert len(entry.records) == record_count
        if not self._pending and not self._in_flight:
            self.image = image  # They are equal now. This saves memory.

    def _reply_in_order(self, waiting: _Waiting) -> None:
        """Send a reply without records as soon as all earlier decisions are committed."""
        if self._pending:
            self._pending.append(waiting)
        elif not self._in_flight:
            waiting.future.set_result(waiting.reply)
        else:
            self._in_flight[-1].replies.append(waiting)

    def _propose_pending(self) -> Generator[None]:
        """Propose all pending decisions, in order, with as many as fit in each entry.

        Yield after each entry.
        """
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None
        self._pending_records = 0
        entry = _Entry()
        size_bytes = 0
        while self._pending:
            # The decision stays in `_pending` until its last record is in an entry. If `end` is
            # called during a yield, it must find the decision to fail its future.
            waiting = self._pending[0]
            decision_bytes = sum(map(len, waiting.records))
            full = (
                len(entry.records) + len(waiting.records) > ENTRY_RECORDS_MAX
                or size_bytes + decision_bytes > ENTRY_BYTES_MAX
            )
            # Start a new entry, so that a decision that fits into one entry is never split.
            if entry.records and full:
                self._propose(entry)
                yield
                entry = _Entry()
                size_bytes = 0

            # Only a metadata transaction can overflow the entry here.
            for record in waiting.records:
                if (
                    len(entry.records) >= ENTRY_RECORDS_MAX
                    or size_bytes + len(record) > ENTRY_BYTES_MAX
                ):
                    self._propose(entry)
                    yield
                    entry = _Entry()
                    size_bytes = 0
                entry.records.append(record)
                size_bytes += len(record)
            entry.replies.append(waiting)
            self._pending.popleft()
        if entry.records:
            self._propose(entry)

    def _propose(self, entry: _Entry) -> None:
        self._in_flight.append(entry)
        self._log.propose(entry.records, epoch=self._epoch).add_done_callback(
            lambda done: self._proposed(entry, done.exception())
        )

    def _proposed(self, entry: _Entry, error: BaseException | None) -> None:
        """Send the replies of an entry that was applied or has failed.

        After a failure this controller resigns, so that the quorum elects a leader again.
        """
        for waiting in entry.replies:
            if error is None and waiting.audit_line:
                audit_log.info("%s", waiting.audit_line)
            if waiting.future.done():
                continue
            if error is None:
                waiting.future.set_result(waiting.reply)
            else:
                waiting.future.set_exception(error)

        # If the entry is not in flight, this controller has lost its leadership already.
        if error is not None and entry in self._in_flight:
            logger.warning(
                "could not write to the metadata log: %s; "
                "this node gives up being the active controller",
                error,
            )
            self.resign("the metadata log could not be written")


def confirmed(decide: Decide, image: MetadataImage) -> Deciding[r.MetadataRecord, Any]:
    """Decide, and commit a no-op record if the decision changes nothing.

    A deposed controller can't commit, so it can't report success from its stale image.
    """
    decided = decide(image)
    decision = decided if isinstance(decided, Decision) else (yield from decided)
    return decision if decision.records else Decision([r.NoOpRecord()], decision.reply)


def _encode(
    records: Sequence[r.MetadataRecord], *, metadata_version: int
) -> Generator[None, None, list[bytes]]:
    """Encode records, as a metadata transaction if they do not fit into one entry.

    Raises RecordListTooLarge.
    """
    encoded: list[bytes] = []
    waiting = iter(records)
    while part := [
        r.encode(record, metadata_version=metadata_version)
        for record in islice(waiting, ENCODED_PER_STEP)
    ]:
        encoded += part
        yield
    if max(map(len, encoded)) > RECORD_BYTES_MAX:
        raise RecordListTooLarge(f"a metadata record would have more than {RECORD_BYTES_MAX} bytes")

    # The bootstrap records are a transaction already, and transactions can't be nested.
    is_transaction = isinstance(records[0], r.BeginTransactionRecord)
    if not is_transaction and (
        len(encoded) > ENTRY_RECORDS_MAX or sum(map(len, encoded)) > ENTRY_BYTES_MAX
    ):
        encoded = [
            r.encode(r.BeginTransactionRecord()),
            *encoded,
            r.encode(r.EndTransactionRecord()),
        ]
    return encoded
