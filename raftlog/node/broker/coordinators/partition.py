"""The coordinator of one partition of an internal topic, from election to resignation.

A request takes these steps:

1. It waits for the turn of its key.
2. Its decision reads the shard, and returns records and a reply.
3. The records are appended to the partition.
4. Once they are committed, they are applied to the shard. Only then is the reply sent.
5. The turn ends, so the next decision on the key sees the records. Pipelined decisions are the
   exception: they do not wait for each other.

Steps 2 to 4 run in slices if they are large, while the key keeps its turn. Records are applied in
the order of the log, so the later writes of all keys wait for a large one.

So the shard has only committed records, and no reply confirms a change that is not committed. If a
committed record can't be applied, the shard is dropped and the partition is loaded again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Generator, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import Struct

from raftlog.base.background import BackgroundTasks, lasting
from raftlog.base.environment import Clock
from raftlog.base.errors import (
    ApiError,
    CoordinatorLoadInProgress,
    CoordinatorNotAvailable,
    NotCoordinator,
    error_for,
)
from raftlog.base.ids import LeaderEpoch, Offset, TopicPartition
from raftlog.base.slices import SliceScheduler, at_once, others_run
from raftlog.node.broker.coordinators.loader import Replayed, transactional
from raftlog.node.broker.coordinators.log import (
    ClientTransaction,
    CoordinatorLog,
    TransactionMarker,
    content_of,
)
from raftlog.node.broker.coordinators.standby import REPLICA_GONE, Standby
from raftlog.node.broker.coordinators.timers import KeyTimers
from raftlog.node.broker.coordinators.turns import KeyTurns
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.coordinators.shard import (
    LATER,
    DelayedReply,
    KeyValue,
    Outcome,
    Shard,
    Tenant,
    Ticket,
    TurnContext,
)
from raftlog.node.core.coordinators.steps import ITEMS_PER_STEP, Steps, with_pauses
from raftlog.node.core.margin import Need
from raftlog.node.core.metadata.image import MetadataDelta

# Replies in one iteration of the event loop. Encoding and sending one takes up to 0.2 ms.
ANSWERS_PER_TURN: Final = 32
# The pause after a failed load, or after a failed write that no client will retry.
RETRY_PAUSE_MS: Final = 1000

APPLIED_BYTES_PER_STEP: Final = 16 * 1024  # About 250 offsets, or 2,000 assigned partitions.

type Decide[AnyShard, Reply] = Callable[[AnyShard, TurnContext], Outcome[Reply]]
# Does an item of `Outcome.work`, and returns the next decision.
type Work[AnyShard] = Callable[[Any], Awaitable[Decide[AnyShard, Any]]]

NOTHING: Final[Outcome[None]] = Outcome(None)

logger = logging.getLogger(__name__)


class _Turn(Struct):
    """One turn of a key. A turn without a ticket handles a deadline, not a request."""

    key: str
    ticket: asyncio.Future[Any] | None = None
    is_pipelined: bool = False
    may_pause: bool = False  # See `CoordinatorRuntime.decide`.
    transaction: ClientTransaction | None = None
    outcome: Outcome[Any] = NOTHING
    pairs: Sequence[KeyValue] = ()  # The encoded records of `outcome`.


class _Ending(NamedTuple):
    """The end of a transaction. It affects many keys, and does not wait for their turns."""

    ticket: asyncio.Future[None]
    end: TransactionMarker


class CoordinatorPartition[AnyShard: Shard[Any]]:
    """One partition in one leader epoch. Every method runs on the event loop."""

    def __init__(
        self,
        partition: TopicPartition,
        leader_epoch: LeaderEpoch,
        *,
        tenant: Tenant[AnyShard],
        work: Work[AnyShard],
        appends: ReplicaManager,
        standby: Standby[AnyShard],
        slices: SliceScheduler,
        clock: Clock,
        context: Callable[[Ticket], TurnContext],
        on_failure: Callable[[], None],
    ) -> None:
        """`on_failure` is called if the shard may differ from the log, and must be loaded again."""
        self.partition = partition
        self.leader_epoch = leader_epoch
        self.unapplied_deltas: list[MetadataDelta] = []  # The shard is still working on these.
        self._tenant = tenant
        self._do_work = work
        self._replicas = appends
        self._standby = standby
        self._slices = slices
        self._clock = clock
        self._context = context
        self._on_failure = on_failure
        self._log: CoordinatorLog[_Turn | _Ending] = CoordinatorLog(
            partition, appends=appends, clock=clock, writer=self
        )
        self._turns = KeyTurns()
        self._timers = KeyTimers(self._expire, clock=clock, slices=slices)
        self._state: Replayed[AnyShard] | None = None
        # The changes of the metadata during `Shard.loaded`, which has an older image.
        self._held_deltas: list[tuple[MetadataDelta, TurnContext]] | None = None
        self._load_ended = asyncio.Event()  # Set when loading has ended, or on resignation.
        self._has_resigned = False
        # The tickets of all requests without a reply, in their order.
        self._waiting: dict[asyncio.Future[Any], None] = {}
        self._expiring: set[str] = set()  # Keys that are due and wait for their turn.
        self._background = BackgroundTasks()
        self._paused: dict[asyncio.Future[Any], None] = {}  # The large steps that run in slices.
        self._is_applying = False  # True while the shard has only a part of a committed write.

    # -- from election to resignation

    def start(self, *, after: Collection[asyncio.Future[Any]] | None = None) -> None:
        """Begin to load the partition.

        `after` has the open writes of a previous coordinator on this broker that has failed. The
        load waits for them, so that the new shard includes their records.
        """
        self._background.spawn(lasting(partial(self._load, after), f"loading {self.partition}"))

    async def _load(self, after: Collection[asyncio.Future[Any]] | None) -> None:
        if after is not None:
            await asyncio.sleep(RETRY_PAUSE_MS / 1000)
        if after:
            await asyncio.wait(after)
        while True:
            try:
                state = await self._standby.lend()
            except REPLICA_GONE as error:
                # This broker has lost the partition and will resign.
                logger.debug("loading %s: %s", self.partition, error)
                await asyncio.sleep(RETRY_PAUSE_MS / 1000)
            else:
                if state.end_offset:
                    logger.info("loaded %s up to offset %d", self.partition, state.end_offset)
                await self._slices.run(self._begin(state))
                return

    def _begin(self, state: Replayed[AnyShard]) -> Generator[None]:
        """Tell the shard that it is loaded, begin to accept requests, and set the timers."""
        keys = []
        held = self._held_deltas = []
        for key in state.shard.loaded(self._context(None)):
            keys.append(key)
            yield
        self._state = state
        self._held_deltas = None
        for delta, context in held:
            self._follow(state.shard, delta, context)
        self._load_ended.set()
        # The size gives this a lower priority, so that other elected partitions can begin first.
        self._slices.run(self._set_timers(keys), size=1).add_done_callback(self._followed)

    def _set_timers(self, keys: Iterable[str]) -> Generator[None]:
        for key in keys:
            self._set_timer(key)
            yield

    def resign(self, *, is_exact: bool = True) -> asyncio.Future[None]:
        """Stop, and return the shard to the standby.

        The future is done when all waiting requests have got NOT_COORDINATOR. `is_exact` is False
        if the shard may differ from the log.
        """
        self._has_resigned = True
        self._load_ended.set()
        self._state = None
        is_interrupted = self._is_applying or self._log.is_within_batch
        self._log.close()
        self._timers.close()
        self._turns.close(self._not_coordinator())
        self._background.cancel()
        for paused in self._paused:
            paused.cancel()
        self._standby.take_back(is_exact=is_exact and not is_interrupted)
        return self._slices.run(self._refuse_waiting())

    @property
    def open_writes(self) -> Collection[asyncio.Future[Any]]:
        """The appends to the partition that are neither committed nor failed."""
        return self._log.open_writes

    def _refuse_waiting(self) -> Generator[None]:
        for ticket in list(self._waiting):
            _answer(ticket, self._not_coordinator())
            yield

    def _not_coordinator(self) -> NotCoordinator:
        return NotCoordinator(f"this broker does not lead {self.partition}")

    @property
    def is_loaded(self) -> bool:
        return self._state is not None

    async def wait_until_loaded(self) -> None:
        """Return when the partition can take requests, or when this broker has resigned."""
        await self._load_ended.wait()

    async def wait_until_applied(self) -> None:
        """Return at a moment when the shard has all of a committed write, or none of it."""
        while self._is_applying and not self._has_resigned:
            await others_run()

    @property
    def shard(self) -> AnyShard:
        """The committed state. Raises CoordinatorLoadInProgress, NotCoordinator."""
        return self._require_state().shard

    def _require_state(self) -> Replayed[AnyShard]:
        if self._has_resigned:
            raise self._not_coordinator()
        if self._state is None:
            raise CoordinatorLoadInProgress(f"{self.partition} is being loaded")
        return self._state

    # -- decisions

    async def decide[Reply](
        self,
        key: str,
        decision: Decide[AnyShard, Reply],
        *,
        is_pipelined: bool = False,
        may_pause: bool = False,
        transaction: ClientTransaction | None = None,
    ) -> Reply:
        """See `CoordinatorRuntime.decide`."""
        await self._turns.enter(key, is_pipelined=is_pipelined)
        ticket: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        turn = _Turn(
            key, ticket, is_pipelined=is_pipelined, may_pause=may_pause, transaction=transaction
        )
        self._decide_and_write(turn, decision)
        return await self._wait(ticket)

    async def _wait[Reply](self, ticket: asyncio.Future[Reply]) -> Reply:
        self._waiting[ticket] = None
        try:
            return await ticket
        finally:
            del self._waiting[ticket]

    async def end_transaction(self, end: TransactionMarker) -> None:
        """See `CoordinatorRuntime.end_transaction`."""
        transactional(self.shard)  # Only a loaded coordinator writes the marker.
        ticket: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._log.append_marker(end, _Ending(ticket, end))
        await self._wait(ticket)

    def _decide_and_write(self, turn: _Turn, decision: Decide[AnyShard, Any]) -> None:
        """Decide, and write the records. The turn ends when they are committed or have failed."""
        try:
            context = self._context(turn.ticket)
            if self._turns.is_alone(turn.key) and not self._replicas.is_cut_off:
                context = context._replace(is_current=True)
            turn.outcome = decision(self.shard, context)
        except Exception as error:
            self.failed(turn, error)
            return
        if turn.outcome.records:
            self._continue_turn(turn, with_pauses(self._write(turn)))
            return
        # A decision without records has nothing to wait for.
        try:
            self._release(turn)
        except Exception as error:
            self._fail(error)

    def _write(self, turn: _Turn) -> Steps[None]:
        records = turn.outcome.records
        if self._tenant.encode_in_steps is None:
            turn.pairs = [self._tenant.encode(record) for record in records]
        else:
            turn.pairs = yield from self._tenant.encode_in_steps(records)
        content = yield from content_of(turn.pairs)
        if self._replicas.space.is_freeing:
            size_bytes = sum(len(key) + len(value or b"") for key, value in turn.pairs)
            self._replicas.space.require_room_for_state(
                self.partition, self._need(turn), size_bytes
            )
        self._log.append(turn.pairs, turn, turn.transaction, content)

    def _need(self, turn: _Turn) -> Need:
        """Return why the records of a turn need room on a full disk."""
        if any(value is None for _, value in turn.pairs):
            return Need.END
        if turn.transaction is not None:
            return Need.NEW  # Its marker stays for `delete.retention.ms`.
        need = self._tenant.need_of(self.shard, turn.key, turn.outcome.records)
        # Sessions must expire, because only an empty group can be deleted.
        return Need.END if need is Need.CHANGE and turn.ticket is None else need

    def _continue_turn(self, turn: _Turn, steps: Generator[None]) -> None:
        """Take the next steps of a turn, and end the turn if they fail."""
        may_pause = turn.may_pause or not turn.is_pipelined
        self._run(steps, on_error=partial(self.failed, turn), may_pause=may_pause)

    def _run(
        self,
        steps: Generator[None],
        *,
        on_error: Callable[[Exception], None],
        may_pause: bool = True,
    ) -> asyncio.Future[None] | None:
        """Take the first step at once. If there are more, run them in slices and return a future.

        A resignation drops the remaining steps.
        """
        try:
            if not may_pause:
                at_once(steps)
                return None
            next(steps)
        except StopIteration:
            return None
        except Exception as error:
            on_error(error)
            return None
        paused = self._slices.run(steps)
        self._paused[paused] = None
        paused.add_done_callback(partial(self._resumed, on_error))
        return paused

    def _resumed(self, on_error: Callable[[Exception], None], paused: asyncio.Future[None]) -> None:
        del self._paused[paused]
        error = None if paused.cancelled() else paused.exception()
        if isinstance(error, Exception) and not self._has_resigned:
            on_error(error)

    def committed(self, turn: _Turn | _Ending, first_offset: Offset) -> asyncio.Future[None] | None:
        """Apply the committed records or transaction marker, and send the replies."""
        if self._has_resigned:
            return None  # An earlier turn of the same batch could not be applied.
        return self._run(
            with_pauses(self._apply_committed(turn, first_offset)), on_error=self._fail
        )

    def _fail(self, error: BaseException) -> None:
        """Have the partition loaded again, because the shard may differ from the log."""
        logger.error(
            "a committed change could not be applied; loading %s again",
            self.partition,
            exc_info=error,
        )
        self._on_failure()

    def _apply_committed(self, turn: _Turn | _Ending, first_offset: Offset) -> Steps[None]:
        state = self._require_state()
        self._is_applying = True
        if isinstance(turn, _Ending):
            yield from self._apply_marker(state.shard, turn.end)
            state.applied(first_offset, 1)
            self._is_applying = False
            _answer(turn.ticket, None)
            return

        replay: Callable[[Any, Offset], None] = state.shard.replay
        if turn.transaction is not None:
            producer_id = turn.transaction.producer_id
            replay = partial(transactional(state.shard).replay_pending, producer_id=producer_id)
        step_bytes = 0
        offset = first_offset
        for record, (key, value) in zip(turn.outcome.records, turn.pairs, strict=True):
            replay(record, offset)
            offset += 1
            step_bytes += len(key) + len(value or b"")
            if step_bytes >= APPLIED_BYTES_PER_STEP:
                step_bytes = 0
                yield ITEMS_PER_STEP
        state.applied(first_offset, len(turn.pairs))
        self._is_applying = False
        self._release(turn)

    def _apply_marker(self, shard: AnyShard, end: TransactionMarker) -> Steps[None]:
        changed_keys: dict[str, None] = {}
        for key in transactional(shard).end_transaction(
            end.producer_id, committed=end.marker.committed
        ):
            changed_keys[key] = None
            yield 1
        for key in changed_keys:
            self._set_timer(key)

    def _release(self, turn: _Turn) -> None:
        """Send the replies of a turn and start its work. Then continue the turn, or end it."""
        outcome = turn.outcome
        if outcome.reply is not LATER:
            if turn.ticket is not None:
                _answer(turn.ticket, outcome.reply)
            elif outcome.reply:
                logger.info("%s in %s: %s", turn.key, self.partition, outcome.reply)
        _answer_all(outcome.answers)
        # Forget the outcome, so that a failure of `then` does not turn these replies into errors.
        turn.outcome = NOTHING

        for item in outcome.work:
            description = f"work for {turn.key} in {self.partition}"
            self._background.spawn(lasting(partial(self._work, turn.key, item), description))

        if outcome.then is not None:
            if outcome.steps is None:
                self._decide_and_write(turn, outcome.then)
            else:
                self._continue_turn(turn, self._compute(turn, outcome.steps, outcome.then))
            return

        if not turn.is_pipelined or turn.key not in self._timers:
            self._set_timer(turn.key)
        self._turns.leave(turn.key)

    def _compute(
        self, turn: _Turn, steps: Generator[None], then: Decide[AnyShard, Any]
    ) -> Generator[None]:
        """Run a long computation, and then the next decision of the turn."""
        yield  # The decision has already had its step.
        yield from steps
        yield
        self._decide_and_write(turn, then)

    def failed(self, turn: _Turn | _Ending, error: Exception) -> None:
        """End a turn whose decision or write has failed. None of its records are applied."""
        self.delayed(turn, error)
        if isinstance(turn, _Ending):
            return
        if turn.ticket is None:
            level = logging.DEBUG if isinstance(error, ApiError) else logging.ERROR
            logger.log(
                level,
                "a deadline of %s in %s could not be handled; trying again",
                turn.key,
                self.partition,
                exc_info=error,
            )
            # No client retries a deadline, so the timer must.
            self._timers.set(turn.key, self._clock.expiry_ms() + RETRY_PAUSE_MS)
        else:
            self._set_timer(turn.key)
        self._turns.leave(turn.key)

    def delayed(self, turn: _Turn | _Ending, error: Exception) -> None:
        """Send an error in place of all replies of a turn."""
        answers = () if isinstance(turn, _Ending) else turn.outcome.answers
        for ticket in (turn.ticket, *(answer.ticket for answer in answers)):
            if ticket is not None:
                _answer(
                    ticket,
                    error_for(error.code, str(error)) if isinstance(error, ApiError) else error,
                )

    async def _work(self, key: str, item: object) -> None:
        """Do the work that a decision has asked for, and store the result with a new decision."""
        await asyncio.sleep(0)  # Let the decision's reply be sent before the work begins.
        decision = await self._do_work(item)
        while True:
            try:
                await self.decide(key, decision)
            except CoordinatorNotAvailable as error:
                logger.debug(
                    "the result of work for %s in %s is not stored yet: %s",
                    key,
                    self.partition,
                    error,
                )
                await asyncio.sleep(RETRY_PAUSE_MS / 1000)
            except ApiError as error:
                logger.debug("work for %s in %s has failed: %s", key, self.partition, error)
                return
            else:
                return

    # -- time and metadata

    def _set_timer(self, key: str) -> None:
        """Have `_expire` called at the key's next deadline, or earlier."""
        if self._state is None or key in self._expiring:
            return
        deadline_ms = self._state.shard.next_deadline_ms(key)
        if deadline_ms is not None:
            self._timers.set(key, deadline_ms)

    def _expire(self, key: str) -> None:
        if self._turns.try_enter(key):
            self._decide_and_write(_Turn(key), lambda shard, context: shard.expire(key, context))
        else:
            self._expiring.add(key)
            self._background.spawn(self._expire_in_turn(key))

    async def _expire_in_turn(self, key: str) -> None:
        try:
            await self._turns.enter(key)
        except ApiError:
            return  # The end of the current turn sets the timer again.
        finally:
            self._expiring.discard(key)
        self._decide_and_write(_Turn(key), lambda shard, context: shard.expire(key, context))

    def metadata_changed(self, delta: MetadataDelta) -> None:
        """Pass a change of the metadata to the shard, if it has seen an earlier image."""
        if self._state is not None:
            self._follow(self._state.shard, delta, self._context(None))
        elif self._held_deltas is not None:
            self._held_deltas.append((delta, self._context(None)))

    def _follow(self, shard: AnyShard, delta: MetadataDelta, context: TurnContext) -> None:
        following = self._slices.run(self._set_timers(shard.metadata_changed(delta, context)))
        self.unapplied_deltas.append(delta)
        following.add_done_callback(lambda _: self.unapplied_deltas.remove(delta))
        following.add_done_callback(self._followed)

    def _followed(self, following: asyncio.Future[None]) -> None:
        error = None if following.cancelled() else following.exception()
        if error is not None and not self._has_resigned:
            self._fail(error)


def _answer(ticket: Ticket, reply: object) -> None:
    """Send a reply or an error, unless the client has gone or has got an error already."""
    assert isinstance(ticket, asyncio.Future)
    if ticket.done():
        return
    if isinstance(reply, Exception):
        ticket.set_exception(reply)
    else:
        ticket.set_result(reply)


def _answer_all(answers: Sequence[DelayedReply]) -> None:
    """Send replies to requests that have waited.

    A group can have a thousand members, so the replies are spread over event loop iterations.
    """
    for ticket, reply in answers[:ANSWERS_PER_TURN]:
        _answer(ticket, reply)
    if len(answers) > ANSWERS_PER_TURN:
        asyncio.get_running_loop().call_soon(_answer_all, answers[ANSWERS_PER_TURN:])
