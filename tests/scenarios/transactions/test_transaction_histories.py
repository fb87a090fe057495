"""Random producers with lost requests, lost responses, failed writes, timeouts and elections.

Every transaction writes to a partition of its own. So the markers of that partition tell how the
transaction has ended.
"""

from __future__ import annotations

import random
from collections import defaultdict
from dataclasses import dataclass, field

import pytest
from transaction_world import START_WALL_MS, World

from raftlog.base.errors import (
    ApiError,
    ConcurrentTransactions,
    InvalidTxnState,
    NotEnoughReplicas,
    ProducerFenced,
)
from raftlog.node.core.coordinators.transactions.records import TransactionRecord
from raftlog.node.core.coordinators.transactions.shard import WriteMarkers
from raftlog.node.core.coordinators.transactions.transaction import EPOCH_MAX, Producer, Transaction
from tests.seeds import seeds

STEPS = 600
NAMES = ("a", "b")
TIMEOUT_MS = 20_000


@dataclass(eq=False)
class Client:
    """A producer.

    `ending` is how it has asked to end its transaction, until it gets the response.
    """

    name: str
    version: int
    producer: Producer | None = None
    partition: str | None = None
    ending: bool | None = None


@dataclass
class Knowledge:
    """What the clients were told, and the markers that were written, by partition."""

    told: dict[str, bool] = field(default_factory=dict)
    markers: dict[str, set[bool]] = field(default_factory=lambda: defaultdict(set))
    added: set[str] = field(default_factory=set)


class History:
    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.random = random.Random(seed)
        nearly_exhausted = Transaction(
            producer_id=1,
            epoch=EPOCH_MAX - self.random.randint(1, 6),
            timeout_ms=TIMEOUT_MS,
            updated_ms=START_WALL_MS,
        )
        records = [TransactionRecord("a", nearly_exhausted)] if self.random.random() < 0.5 else []
        self.world = World(self.random.choice((0, 2)), records=records)
        self.known = Knowledge()
        self.count = 0
        self.late: list[WriteMarkers] = []
        self.clients = [self.new_client() for _ in range(4)]
        self.newest: dict[str, Producer] = {}

    def where(self, problem: str) -> str:
        return f"seed {self.seed}: {problem}"

    def new_client(self) -> Client:
        return Client(self.random.choice(NAMES), self.random.choice((1, 2)))

    def run(self) -> None:
        for _ in range(STEPS):
            self.random.choices(
                (self.act, self.time_passes, self.markers, self.failover, self.writes),
                weights=(70, 5, 20, 2, 3),
            )[0]()
            self.check_epochs()
        self.calm_down()

    def act(self) -> None:
        """Let a client take its next step. Its response may get lost. Then it asks again."""
        client = self.random.choice(self.clients)
        is_lost = self.random.random() < 0.15
        written = len(self.world.log)
        current = self.world.shard.transactions.get(client.name)
        is_current = (
            client.producer is None
            or current is None
            or client.producer in (current.producer, current.last_producer)
        )
        try:
            self.step(client, is_lost=is_lost)
        except ConcurrentTransactions, NotEnoughReplicas:
            return
        except ApiError as error:
            expected = (ProducerFenced, InvalidTxnState)
            assert isinstance(error, expected) or client.producer is not None, self.where(
                f"{client} got {error!r}"
            )
            self.clients[self.clients.index(client)] = self.new_client()
        assert is_current or len(self.world.log) == written, self.where(
            f"{client} changed something with an old epoch"
        )

    def step(self, client: Client, *, is_lost: bool) -> None:
        if client.producer is None or (client.partition is None and self.random.random() < 0.1):
            producer = self.world.init(client.name, client.producer, timeout_ms=TIMEOUT_MS)
            client.producer = client.producer if is_lost else producer
        elif client.ending is None and (client.partition is None or self.random.random() < 0.3):
            if client.partition is None:
                self.count += 1
                client.partition = f"t-{self.count}"
            self.world.add(client.name, client.producer, client.partition, version=client.version)
            self.known.added.add(client.partition)
        else:
            if client.ending is None:
                client.ending = self.random.random() < 0.6
            producer = self.world.end(
                client.name, client.producer, committed=client.ending, version=client.version
            )
            if not is_lost:
                assert client.partition is not None
                self.known.told[client.partition] = client.ending
                client.producer = producer
                client.partition = None
                client.ending = None

    def time_passes(self) -> None:
        self.world.wait(self.random.choice((10, 1000, TIMEOUT_MS)))

    def markers(self) -> None:
        """Write markers.

        The record that completes a transaction may fail. The work for an older transaction may end
        late.
        """
        if self.late and self.random.random() < 0.2:
            self.world.work.append(self.random.choice(self.late))
        for work in self.world.write_markers():
            self.late.append(work)
            for partition in work.partitions:
                self.known.markers[str(partition)].add(work.committed)

    def failover(self) -> None:
        for work in self.world.work:  # Some partitions have got their marker already.
            for partition in work.partitions:
                if self.random.random() < 0.5:
                    self.known.markers[str(partition)].add(work.committed)
        self.world.refuses_writes = False
        self.world.failover()

    def writes(self) -> None:
        self.world.refuses_writes = not self.world.refuses_writes and not self.world.work

    def check_epochs(self) -> None:
        for name, transaction in self.world.shard.transactions.items():
            assert transaction.producer >= self.newest.get(name, transaction.producer), self.where(
                f"the epoch of {name} has fallen: {transaction}"
            )
            self.newest[name] = transaction.producer

    def calm_down(self) -> None:
        self.world.refuses_writes = False
        self.markers()
        self.world.wait(TIMEOUT_MS + 1)
        self.markers()
        assert not any(
            transaction.partitions for transaction in self.world.shard.transactions.values()
        ), self.where("a transaction is open")
        for partition in self.known.added:
            outcomes = self.known.markers[partition]
            assert len(outcomes) == 1, self.where(f"{partition} has the markers {outcomes}")
            assert self.known.told.get(partition, *outcomes) in outcomes, self.where(
                f"the producer of {partition} was told something else"
            )


@pytest.mark.parametrize("seed", seeds(100, short=10, long=25))
def test_history(seed: int) -> None:
    history = History(seed)
    history.run()
    assert len(history.known.told) > 5, history.where("hardly any transaction has ended")
