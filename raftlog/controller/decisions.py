"""Turns decisions into entries of the metadata log, and sends their replies after the commit.

A request is decided at once, on the working image: the committed image plus everything proposed in
this epoch. The decisions of a short time share one entry of the log. The reply is sent when that
entry is applied on this node. If the controller loses leadership, the working image is dropped, and
open requests get NOT_CONTROLLER.

A decision about thousands of partitions takes many turns of the event loop. The working image has
all of it or nothing. Later requests wait until it is made, except heartbeats that change nothing:
without them, brokers would look for another controller.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Generator, Sequence
from itertools import islice
from typing import Any, Final, Protocol, TypeAlias

from msgspec import Struct, field

from raftlog.config.node import Settings
from raftlog.core.decision import Deciding, Decision
from raftlog.core.metadata import records as r
from raftlog.core.metadata.image import MetadataImage
from raftlog.core.metadata.replay import apply_in_slices
from raftlog.environment import Clock
from raftlog.errors import ApiError, NotController, RecordListTooLarge, RequestTimedOut
from raftlog.ids import ControllerEpoch, Offset
from raftlog.slices import Slices

# Per entry of the log; they take 5 ms. A larger decision becomes a metadata transaction over
# several entries.
ENTRY_RECORDS_MAX: Final = 1000
ENTRY_BYTES_MAX: Final = 2 * 1024 * 1024
RECORD_BYTES_MAX: Final = 1024 * 1024
# Requests that wait for their commit. Further ones get an error and must be repeated.
REPLIES_WAITING_MAX: Final = 20_000
STEPS_AT_ONCE_MAX: Final = 8  # A decision of more steps is made in later turns of the event loop.
ENCODED_PER_STEP: Final = 50  # Records. They take 0.5 ms.

Decide: TypeAlias = Callable[
    [MetadataImage], Decision[r.MetadataRecord, Any] | Deciding[r.MetadataRecord, Any]
]

_LAST: Final = object()

logger = logging.getLogger(__name__)


class Proposals(Protocol):
    """The part of `quorum.Quorum` that takes entries."""

    def propose(
        self, records: Sequence[bytes], *, epoch: ControllerEpoch
    ) -> asyncio.Future[Offset]: ...

    def resign(self, epoch: ControllerEpoch) -> None: ...


class _Asked(Struct):
    """A request that is being decided, or waits for that."""

    steps: Generator[None]
    future: asyncio.Future[Any]


class _Waiting(Struct):
    """A decision that waits for its commit, or a reply without records that must not be sent before
    earlier ones.
    """

    records: Sequence[bytes]
    reply: Any
    future: asyncio.Future[Any]


class _Entry(Struct, eq=False):
    """A proposed entry, and the replies to send after its commit."""

    records: list[bytes] = field(default_factory=list)
    replies: list[_Waiting] = field(default_factory=list)


class Decisions:
    """The open decisions of the active controller.

    `image` is the working image, None while this controller is not active.
    """

    def __init__(
        self, settings: Settings, clock: Clock, *, deactivate: Callable[[str], None]
    ) -> None:
        """`deactivate` stops this controller if an entry can't be written, because later decisions
        depend on that entry.
        """
        self.image: MetadataImage | None = None
        self._settings = settings
        self._deactivate = deactivate
        self._log: Proposals
        self._epoch: ControllerEpoch = 0
        self._slices = Slices(clock)
        self._asked: deque[_Asked] = deque()  # The first one is being decided.
        self._deciding: asyncio.Future[None] | None = None
        self._pending: deque[_Waiting] = deque()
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
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None
        if self._deciding is not None:
            self._deciding.cancel()
            self._deciding = None
        waiting = [reply.future for entry in self._in_flight for reply in entry.replies]
        waiting += [each.future for each in self._pending] + [each.future for each in self._asked]
        self._asked.clear()
        self._in_flight.clear()
        self._pending.clear()
        self._pending_records = 0
        for future in waiting:
            if not future.done():
                future.set_exception(NotController(reason))

    def submit(
        self, decide: Decide, *, at_once: bool = False, is_settled: bool = False
    ) -> asyncio.Future[Any]:
        """Decide now, or after the decisions that are being made.

        The future gets the reply when the decision is committed and applied here.

        `at_once` proposes the result without waiting for other decisions. `is_settled` says that no
        open decision concerns this one: if it changes nothing, it need not wait for them. Raises,
        at once or by the future, NotController (the decision may still take effect),
        RequestTimedOut, RecordListTooLarge, and what the decider raises.
        """
        if self.image is None:
            raise NotController(f"node {self._settings.node_id} is not the active controller")
        if (
            len(self._asked)
            + len(self._pending)
            + sum(len(entry.replies) for entry in self._in_flight)
            >= REPLIES_WAITING_MAX
        ):
            raise RequestTimedOut("too many requests are waiting for the metadata log")
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        if is_settled and self._answer_early(decide, self.image, future):
            return future
        steps = self._decide(decide, future, at_once=at_once)
        if not self._asked:
            for _ in range(STEPS_AT_ONCE_MAX):
                if next(steps, _LAST) is _LAST:
                    return future
        self._asked.append(_Asked(steps, future))
        if self._deciding is None:
            self._deciding = self._slices.run(self._work_off())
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

    def _work_off(self) -> Generator[None]:
        """Make the decisions that were asked for, one after the other."""
        while self._asked:
            asked = self._asked[0]
            try:
                yield from asked.steps
            except Exception as error:
                if not isinstance(error, ApiError):
                    logger.exception("could not decide a request")
                if not asked.future.done():
                    asked.future.set_exception(error)
            self._asked.popleft()
            yield
        self._deciding = None

    def _decide(
        self, decide: Decide, future: asyncio.Future[Any], *, at_once: bool
    ) -> Generator[None]:
        """Make a decision in small steps. Others see it as a whole at the end."""
        image = self.image
        assert image is not None
        decided = decide(image)
        decision = decided if isinstance(decided, Decision) else (yield from decided)
        if not decision.records:
            # The reply may depend on earlier decisions that are not committed yet.
            self._reply_in_order(_Waiting((), decision.reply, future))
            return
        encoded = yield from _encode(decision.records, metadata_version=image.metadata_version)
        self.image, _ = yield from apply_in_slices(
            image, decision.records, offset=image.offset + len(encoded), epoch=self._epoch
        )
        self._pending.append(_Waiting(encoded, decision.reply, future))
        self._pending_records += len(encoded)
        if at_once or self._pending_records >= ENTRY_RECORDS_MAX:
            yield from self._propose_pending()
        elif self._linger is None:
            delay_s = self._settings.controller_quorum_append_linger_ms / 1000
            self._linger = asyncio.get_running_loop().call_later(
                delay_s, lambda: deque(self._propose_pending(), maxlen=0)
            )

    def submit_own(self, decide: Decide, *, at_once: bool = True) -> asyncio.Future[Any]:
        """Submit a decision that no client asked for, and ignore errors.

        `at_once` is allowed in timers only: methods that the quorum calls must not call it back.
        """
        future = self.submit(decide, at_once=at_once)
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        return future

    def applied(self, image: MetadataImage, *, record_count: int, epoch: ControllerEpoch) -> None:
        """Note that the oldest open entry is committed. `image` is the result."""
        # In its epoch only the active controller proposes entries.
        entry = self._in_flight.popleft()
        assert epoch == self._epoch and len(entry.records) == record_count
        if not self._pending and not self._in_flight:
            self.image = image  # They are equal now. This saves memory.

    def _reply_in_order(self, waiting: _Waiting) -> None:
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
            # It stays there until its last record is in an entry, because `end` must find it.
            waiting = self._pending[0]
            decision_bytes = sum(map(len, waiting.records))
            full = (
                len(entry.records) + len(waiting.records) > ENTRY_RECORDS_MAX
                or size_bytes + decision_bytes > ENTRY_BYTES_MAX
            )
            if entry.records and full:
                self._propose(entry)
                yield
                entry = _Entry()
                size_bytes = 0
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

        After a failure another election gives the cluster a new controller.
        """
        for waiting in entry.replies:
            if waiting.future.done():
                continue
            if error is None:
                waiting.future.set_result(waiting.reply)
            else:
                waiting.future.set_exception(error)
        # Otherwise this controller has lost its leadership already.
        if error is not None and entry in self._in_flight:
            logger.warning(
                "could not write to the metadata log: %s; "
                "this node gives up being the active controller",
                error,
            )
            self._deactivate("the metadata log could not be written")
            self._log.resign(self._epoch)


def confirmed(decide: Decide, image: MetadataImage) -> Deciding[r.MetadataRecord, Any]:
    """Commit a record even if nothing changes.

    A controller that is cut off, and was replaced, then can't report success from its old image.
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
    # As the first records of a log are.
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
