"""The producer whose batches concurrent calls share.

Callers only queue their records. Each link to a leader has a thread, which sends one request at a
time. The records that arrive meanwhile make the next batches.

It does not use librdkafka, which has one timeout and one epoch for all records of a producer. Calls
with different deadlines would need different producer ids, and brokers keep no order between those.

Nothing waits or starts under the lock. It may be older than gevent's patch, and would then block
all greenlets. A thread registers itself, so that Ctrl-C in its starter leaves nothing half done.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterable, Mapping
from typing import Final

from raftlog.base.backoff import Backoff
from raftlog.base.system.clocks import monotonic_s
from raftlog.clients.connection.errors import ClientError, NotAuthorized, Refused, Unreachable
from raftlog.clients.connection.known_brokers import Address
from raftlog.clients.connection.session import RETRY_PAUSE_S, Session
from raftlog.clients.records.librdkafka_producer.producers import BATCH_BYTES_DEFAULT, LINGER_MS
from raftlog.clients.records.librdkafka_producer.topics import (
    TOPICS_MAX,
    UNUSED_S_MAX,
    Topic,
    Topics,
)

from .delivery import Delivery
from .leader_link import UNANSWERED, Answer, LeaderLink
from .queues import RETRIED_CODES, Batch, TopicQueue
from .refresher import Refresher
from .waiting import wake_all

# A broker answers the requests of a connection in order, so a stalled topic delays the others.
# Topics are therefore spread over this many lanes, and each lane has its own link to a leader.
LANES: Final = 8
REQUEST_BYTES: Final = BATCH_BYTES_DEFAULT  # A request of this size takes no further batch.
KEEP_ALIVE_S: Final = 10.0
# A former leader gets this long to answer. Without idempotence, a retry could write records twice.
FORMER_LEADER_S_MAX: Final = 1.0
# Records without keys fill the batches of one partition. They move on after the next answer.
STICKY_S_MIN: Final = 0.01
STICKY_S_MAX: Final = 0.1

type Route = tuple[Address, int]  # A leader and a lane.


class SharedProducer:
    """Any thread may use it. After `close`, it has threads only while records are unanswered."""

    def __init__(self, session: Session, topics: Topics) -> None:
        self.refresher = Refresher(topics, self._busy_names, self._learn)
        self._session = session
        self._lock = threading.Lock()
        self._queues: dict[str, tuple[TopicQueue, int]] = {}  # Each with its lane.
        self._busy: dict[TopicQueue, int] = {}  # Those that have records.
        self._links: dict[Route, LeaderLink] = {}
        self._answered_s = 0.0
        self._expected_count = 0  # Callers that have their answers, and have not called again.
        self._lingering: set[LeaderLink] = set()  # The links that wait for those callers.

    def sticky_seed(self) -> int:
        """Return a number that changes when records without keys should take another partition."""
        return int(self._answered_s / STICKY_S_MIN) + int(monotonic_s() / STICKY_S_MAX)

    def submit(self, delivery: Delivery) -> None:
        """Queue a placed delivery behind all earlier ones. Its waiter is woken when it is done."""
        name = delivery.topic.name
        partitions = [piece.partition for piece in delivery.pieces]
        with self._lock:
            queue, lane = self._queues.get(name) or self._new_queue(delivery.topic)
            self._busy[queue] = lane
            queue.add(delivery)
            if self._expected_count:
                self._expected_count -= 1
            while self._lingering and not self._expected_count:
                self._lingering.pop().waiter.wake()
        self.refresher.start()
        self._wake_links(queue, lane, partitions)

    def _new_queue(self, topic: Topic) -> tuple[TopicQueue, int]:
        if len(self._queues) >= TOPICS_MAX:
            self._queues = {queue.topic.name: (queue, lane) for queue, lane in self._busy.items()}
        self._queues[topic.name] = (TopicQueue(topic), len(self._queues) % LANES)
        return self._queues[topic.name]

    def give_up(self, delivery: Delivery, cause: ClientError | None) -> None:
        """Fail a delivery's unanswered records, and end requests for which no other call waits."""
        now_s = monotonic_s()
        with self._lock:
            delivery.give_up(cause)
            for link in self._links.values():
                pieces = (piece for batch in link.batches for piece in reversed(batch.pieces))
                if link.batches and not any(piece.delivery.is_wanted(now_s) for piece in pieces):
                    link.abort()

    def cancel(self, delivery: Delivery) -> None:
        """Give up the delivery of a call that was cancelled or interrupted."""
        delivery.deadline_s = -math.inf  # This holds even if Ctrl-C comes again.
        self.give_up(delivery, None)

    def refusal_for(self, topic: Topic) -> ClientError | None:
        """Return why a leader that answers can't be used, such as a refused login."""
        for link in self._links.copy().values():
            failure = link.failure
            is_refusal = failure is not None and not isinstance(failure, Unreachable)
            if is_refusal and link.address in topic.leaders.values():
                return failure
        return None

    def reconnect(self) -> None:
        """Let each link log in again before its next request."""
        for link in self._links.copy().values():
            link.must_reconnect = True

    def close(self) -> None:
        """This takes no lock, because the garbage collector may call it in any thread."""
        self.refresher.is_closed = True
        self.refresher.hurry()
        for link in self._links.copy().values():
            link.waiter.wake()

    def leave_to_parent(self) -> None:
        """Send nothing in a forked child. With gevent, the threads survive the fork."""
        self.refresher.is_closed = True
        self._busy = {}
        for link in self._links.values():
            link.close()

    def _wake_links(self, queue: TopicQueue, lane: int, partitions: Iterable[int]) -> None:
        for leader in set(map(queue.leader_of, partitions)):
            if leader is None:
                self.refresher.hurry()
            elif link := self._links.get((leader, lane)):
                if link not in self._lingering:
                    link.waiter.wake()
            else:
                threading.Thread(
                    target=self._run, args=(leader, lane), name="raftlog-producer", daemon=True
                ).start()

    # --- The thread of a link ---

    def _run(self, leader: Address, lane: int) -> None:
        link = LeaderLink(self._session, leader)
        with self._lock:
            if self._links.setdefault((leader, lane), link) is not link:
                return
        backoff = Backoff(first_ms=20, max_ms=500)
        while self._await_records(link, lane):
            try:
                self._send(link, lane)
                link.failure = None
                backoff.reset()
            except Exception as error:
                link.close()
                # A broker that is starting or stopping can also fail a handshake or a login.
                if isinstance(error, ClientError) and not isinstance(error, NotAuthorized):
                    link.failure = error
                else:
                    self._fail_route(link, lane, error)
                self._settle(link, [UNANSWERED] * len(link.batches))
                self.refresher.hurry()
                time.sleep(backoff.next_pause_ms() / 1000)
        link.close()

    def _await_records(self, link: LeaderLink, lane: int) -> bool:
        """Wait until the link has something to send. Return False if it is no longer needed."""
        alive_s = link.used_s
        while True:
            now_s = monotonic_s()
            with self._lock:
                is_lane_busy = False
                for queue, queue_lane in self._busy.items():
                    if queue_lane == lane:
                        if queue.ready(link.address, now_s):
                            return True
                        is_lane_busy = True
                is_closed = self.refresher.is_closed and not is_lane_busy
                if is_closed or now_s - link.used_s > UNUSED_S_MAX:
                    del self._links[link.address, lane]
                    return False
            if now_s - alive_s >= KEEP_ALIVE_S:
                link.keep_alive()
                alive_s = now_s
            link.waiter.block(RETRY_PAUSE_S if is_lane_busy else KEEP_ALIVE_S)

    def _send(self, link: LeaderLink, lane: int) -> None:
        # Connect first. If that hangs, the records remain free to go to a new leader.
        link.connect()
        if self._expected_count:
            self._linger(link)
        with self._lock:
            link.used_s = monotonic_s()
            link.batches, without_id = self._take(link.address, lane, link.used_s)
        if link.batches:
            self._settle(link, link.produce())
        for queue, old_id in without_id.items():
            new_id = link.new_producer_id()
            with self._lock:
                if queue.producer_id == old_id:
                    queue.producer_id = new_id

    def _linger(self, link: LeaderLink) -> None:
        """Wait briefly for the callers of the last batches, which are likely to call again.

        The larger batches halve the nodes' CPU time in `scripts/bench http`.
        """
        until_s = monotonic_s() + LINGER_MS / 1000
        with self._lock:
            if self._expected_count:
                self._lingering.add(link)
        while link in self._lingering and (left_s := until_s - monotonic_s()) > 0:
            link.waiter.block(left_s)
        with self._lock:
            if link in self._lingering:
                self._lingering.remove(link)
                self._expected_count = 0

    def _take(
        self, leader: Address, lane: int, now_s: float
    ) -> tuple[list[Batch], dict[TopicQueue, int | None]]:
        """Return the batches of a request, and the queues whose producer id must be replaced."""
        batches: list[Batch] = []
        without_id = {}
        size_bytes = 0
        for queue, queue_lane in self._busy.items():
            if queue_lane != lane:
                continue
            for partition, format in queue.ready(leader, now_s):
                if format.acks == "all" and not partition.use_id(queue.producer_id):
                    without_id[queue] = queue.producer_id
                    continue
                fits = size_bytes < REQUEST_BYTES
                if not batches or (fits and format.acks == batches[0].format.acks):
                    batches.append(partition.take(queue.topic, now_s))
                    for piece in batches[-1].pieces:
                        size_bytes += piece.size_bytes
        return batches, without_id

    def _settle(self, link: LeaderLink, answers: list[Answer]) -> None:
        now_s = monotonic_s()
        waiters = []
        must_refresh = False
        with self._lock:
            for batch, (code, base_offset) in zip(link.batches, answers, strict=True):
                queue, lane = self._queues[batch.topic.name]
                queue.settle(batch, code, base_offset, now_s)
                # A topic with further records is now last, so each one gets its turn.
                if self._busy.pop(queue, None) is not None and queue.busy:
                    self._busy[queue] = lane
                must_refresh |= code in RETRIED_CODES or queue.topic is not batch.topic
                waiters += [each.delivery.waiter for each in batch.pieces if each.delivery.is_done]
            link.batches = ()
            self._answered_s = now_s
            self._expected_count += len(waiters)
        wake_all(waiters)
        if must_refresh:
            self.refresher.hurry()

    def _fail_route(self, link: LeaderLink, lane: int, error: Exception) -> None:
        """Fail the calls that need a link, after an error such as a missing right."""
        with self._lock:
            pieces = [
                piece
                for queue, queue_lane in self._busy.items()
                for number, partition in queue.busy.items()
                if queue_lane == lane and queue.leader_of(number) == link.address
                for piece in partition.pieces
            ]
            for piece in pieces:
                if isinstance(error, Refused):
                    piece.delivery.errors.update(dict.fromkeys(piece.indexes, error.code))
                piece.delivery.give_up(None if isinstance(error, Refused) else error)
        wake_all(piece.delivery.waiter for piece in pieces)

    # --- The thread of the refresher ---

    def _busy_names(self) -> list[str]:
        return [queue.topic.name for queue in self._busy.copy()]

    def _learn(self, found: Mapping[str, Topic | ClientError], asked_s: float) -> None:
        """Send the queued records to their current leaders, or fail them with their topic."""
        now_s = monotonic_s()
        for queue, lane in self._busy.copy().items():
            with self._lock:
                deliveries = queue.deliveries
                outcome = found.get(queue.topic.name)
                if isinstance(outcome, Topic):
                    queue.update(outcome)
                elif outcome is not None and queue.topic.limits_read_s <= asked_s:
                    for delivery in deliveries:
                        delivery.give_up(outcome)
                queue.drop_ended(now_s)
                partitions = list(queue.busy)
                if not partitions:
                    self._busy.pop(queue, None)
            wake_all(each.waiter for each in deliveries if each.is_done)
            self._wake_links(queue, lane, partitions)
        self._leave_former_leaders(now_s)

    def _leave_former_leaders(self, now_s: float) -> None:
        """End the requests that wait for a broker whose machine may have vanished."""
        with self._lock:
            for link in self._links.values():
                leaders = {
                    self._queues[batch.topic.name][0].leader_of(batch.partition)
                    for batch in link.batches
                }
                if leaders - {link.address, None} and now_s - link.used_s > FORMER_LEADER_S_MAX:
                    link.abort()
