"""The coordinator runtime: the partitions of one internal topic that this broker hosts.

The runtime is the same for all tenants, and knows nothing about groups or transactions.

A key belongs to partition `abs(hash(key)) % partitions`, with Java's string hash. The leader of
that partition is the key's coordinator. Its followers keep a standby of the state.
"""

from __future__ import annotations

import asyncio
import itertools
import uuid
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import CoordinatorNotAvailable, NotCoordinator
from raftlog.base.ids import LeaderEpoch, NodeId, ProducerEpoch, ProducerId, TopicPartition
from raftlog.base.slices import SliceScheduler, paced
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.loader import LogLoader
from raftlog.node.broker.coordinators.log import ClientTransaction, TransactionMarker
from raftlog.node.broker.coordinators.partition import CoordinatorPartition, Decide, Work
from raftlog.node.broker.coordinators.standby import Standby
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.coordinators.shard import Instant, Shard, Tenant, Ticket, TurnContext
from raftlog.node.core.log.producers import EndMarker
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage

READY_WAIT_MS: Final = 5_000  # As long as a write may take.


class CoordinatorNode(NamedTuple):
    """The address of a coordinator on the listener that was asked for."""

    node_id: NodeId
    host: str
    port: int


class CoordinatorRuntime[AnyShard: Shard[Any]]:
    """All coordinators of one tenant on this broker. Every method runs on the event loop.

    Methods raise NotCoordinator if another broker leads the key's partition, and
    CoordinatorLoadInProgress if this broker leads it but is still loading it. Clients retry both.
    """

    def __init__(
        self,
        tenant: Tenant[AnyShard],
        work: Work[AnyShard],
        environment: Environment,
        settings: Settings,
        *,
        replicas: ReplicaManager,
        metadata: MetadataFollower,
        auto_topics: AutoTopics,
    ) -> None:
        self.tenant = tenant
        self._work = work
        self._environment = environment
        self._settings = settings
        self._replicas = replicas
        self._metadata = metadata
        self._auto_topics = auto_topics
        self._slices = SliceScheduler(environment.clock)
        self._loader = LogLoader(tenant, self._slices)
        # For each partition that this broker hosts or has hosted.
        self._standbys: dict[int, Standby[AnyShard]] = {}
        self._partitions: dict[int, CoordinatorPartition[AnyShard]] = {}
        # For requests that arrive before this broker's election. Set when the wait is over.
        self._election_waits: dict[int, asyncio.Event] = {}
        self._is_closed = False

    # -- lifetime

    def share_load_order(self, other: CoordinatorRuntime[Any]) -> None:
        """Use one load order for both tenants. Call this before `start`.

        All partitions that this broker leads are then loaded before any that it follows.
        """
        self._loader.order = other._loader.order

    def start(self) -> None:
        """Follow leadership and metadata from now on."""
        self._replicas.add_leadership_listener(
            self.tenant.topic, self.elected, self.resigned, self.follows
        )
        self._metadata.subscribe(self._metadata_changed)

    async def close(self) -> None:
        """Resign from all partitions. Every waiting request gets a response."""
        self._is_closed = True
        self._end_election_waits()
        for standby in self._standbys.values():
            standby.stop()
        partitions = self._partitions
        self._partitions = {}
        refusing = [partition.resign() for partition in partitions.values()]
        await asyncio.gather(*refusing, *(standby.close() for standby in self._standbys.values()))

    def reconfigure(self, settings: Settings) -> None:
        """Use these settings for future decisions."""
        self._settings = settings

    def elected(self, number: int, leader_epoch: LeaderEpoch) -> None:
        """Start the coordinator of a partition that this broker leads in `leader_epoch`."""
        if self._is_closed:
            return
        former = self._partitions.get(number)
        if former is not None:
            if former.leader_epoch >= leader_epoch:
                return
            former.resign()
        self._load(number, leader_epoch)
        self._end_election_waits()

    def _load(
        self,
        number: int,
        leader_epoch: LeaderEpoch,
        *,
        after: Collection[asyncio.Future[Any]] | None = None,
    ) -> None:
        self._partitions[number] = CoordinatorPartition(
            TopicPartition(self.tenant.topic, number),
            leader_epoch,
            tenant=self.tenant,
            work=self._work,
            appends=self._replicas,
            standby=self._standby(number),
            slices=self._slices,
            clock=self._environment.clock,
            context=partial(self._context, leader_epoch),
            on_failure=partial(self._load_again, number),
        )
        self._partitions[number].start(after=after)

    def _load_again(self, number: int) -> None:
        """Load a partition again, because its shard may differ from its log.

        The new shard must include the writes that are still open.
        """
        former = self._partitions[number]
        after = former.open_writes
        former.resign(is_exact=False)
        self._load(number, former.leader_epoch, after=after)

    def resigned(self, number: int, leader_epoch: LeaderEpoch) -> None:
        """Stop the coordinator of a partition, unless its epoch is newer than `leader_epoch`."""
        partition = self._partitions.get(number)
        if partition is not None and partition.leader_epoch <= leader_epoch:
            del self._partitions[number]
            partition.resign()

    def follows(self, number: int) -> None:
        """Keep a standby for a partition that this broker follows."""
        if not self._is_closed:
            self._standby(number).wake()

    def _standby(self, number: int) -> Standby[AnyShard]:
        if number not in self._standbys:
            name = TopicPartition(self.tenant.topic, number)
            node_id = self._settings.node_id

            def is_preferred() -> bool:
                found = self._metadata.image.partition(name)
                return found is not None and found.replicas[0] == node_id

            def is_in_sync() -> bool:
                found = self._metadata.image.partition(name)
                return found is not None and node_id in found.isr

            self._standbys[number] = Standby(
                name,
                tenant=self.tenant,
                replicas=self._replicas,
                loader=self._loader,
                slices=self._slices,
                is_preferred=is_preferred,
                is_in_sync=is_in_sync,
            )
        return self._standbys[number]

    def _metadata_changed(self, image: MetadataImage, delta: MetadataDelta) -> None:
        if self.tenant.topic in delta.changed_topics:
            for standby in self._standbys.values():
                standby.wake()
        for partition in self._partitions.values():
            partition.metadata_changed(delta)
        self._end_election_waits()

    def _end_election_waits(self) -> None:
        """Wake the requests that wait for an election that has happened or will not happen."""
        ended = [number for number in self._election_waits if not self._is_election_near(number)]
        for number in ended:
            self._election_waits.pop(number).set()

    def _is_election_near(self, number: int) -> bool:
        """True if this broker is about to lead a partition, or does not know the partition yet.

        In the second case, the broker that has sent the client here may have newer metadata.
        """
        if self.is_isolated:
            return False
        partition = self._metadata.image.partition(TopicPartition(self.tenant.topic, number))
        is_expected = partition is None or partition.leader == self._settings.node_id
        return is_expected and number not in self._partitions and not self._is_closed

    def _context(self, leader_epoch: LeaderEpoch, ticket: Ticket) -> TurnContext:
        clock = self._environment.clock
        now = Instant(clock.expiry_ms(), clock.wall_ms(), clock.trusted_wall_ms)
        return TurnContext(
            now, self._metadata.image, self._settings, self._new_id, ticket, leader_epoch
        )

    def _new_id(self) -> str:
        return str(uuid.UUID(int=self._environment.random.getrandbits(128), version=4))

    # -- requests

    @property
    def is_isolated(self) -> bool:
        """True while this broker can't learn of new coordinators, so that waiting is useless."""
        return self._replicas.is_isolated

    async def find(self, key: str, listener: str) -> CoordinatorNode:
        """Return the coordinator of a key.

        If the key has no coordinator, create the topic if it is missing, and wait briefly for its
        leaders.

        Raises CoordinatorNotAvailable if there is no coordinator at this moment. Clients retry.
        """
        try:
            return self._leader_of(self._partition_for(key), listener)
        except CoordinatorNotAvailable:
            await self._auto_topics.ensure(self.tenant.topic)
        return self._leader_of(self._partition_for(key), listener)

    def _leader_of(self, home: TopicPartition, listener: str) -> CoordinatorNode:
        """Return the broker that leads the partition `home`. Raises CoordinatorNotAvailable."""
        image = self._metadata.image
        partition = image.partition(home)
        broker = None if partition is None else image.brokers.get(partition.leader)
        endpoint = None if broker is None or broker.fenced else broker.endpoints.get(listener)
        if broker is None or endpoint is None:
            raise CoordinatorNotAvailable(
                f"partition {home.partition} of {home.topic} has no leader"
            )
        return CoordinatorNode(broker.node_id, endpoint.host, endpoint.port)

    async def decide[Reply](
        self,
        key: str,
        decision: Decide[AnyShard, Reply],
        *,
        is_pipelined: bool = False,
        may_pause: bool = False,
        transaction: ClientTransaction | None = None,
    ) -> Reply:
        """Run a decision in the key's turn, and return its reply once its records are committed.

        This first waits as `ready` does. A disconnect of the client does not undo the decision.

        Args:
            is_pipelined: Do not wait for the records of other pipelined decisions on the key. Use
                this only if those records do not influence this decision.
            may_pause: Let a large pipelined decision run in slices, as all others do. A later one
                may then overtake it, so the client's connection must be held.
            transaction: The transaction to which the records belong. The shard keeps them apart
                until `end_transaction`.

        Raises CoordinatorNotAvailable, NotCoordinator, CoordinatorLoadInProgress, and any error of
        `decision`.
        """
        partition = self._loaded_coordinator(key)
        if partition is None:
            await self.ready(key)
            partition = self._coordinator_of_key(key)
        return await partition.decide(
            key, decision, is_pipelined=is_pipelined, may_pause=may_pause, transaction=transaction
        )

    async def ready(self, *keys: str) -> None:
        """Wait up to READY_WAIT_MS for the keys that this broker is about to coordinate.

        Many clients do not retry. The admin clients of librdkafka and kafka-python, for example,
        report NOT_COORDINATOR and COORDINATOR_LOAD_IN_PROGRESS to their callers.
        """
        if len(keys) == 1 and self._loaded_coordinator(keys[0]) is not None:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(READY_WAIT_MS / 1000):
                async for key in paced(keys):
                    if self._loaded_coordinator(key) is not None:
                        continue
                    # The key's partition may change when the topic appears, so look it up again.
                    while self._is_election_near(number := self._partition_for(key).partition):
                        await self._election_waits.setdefault(number, asyncio.Event()).wait()
                    if number in self._partitions:
                        await self._partitions[number].wait_until_loaded()

    def _loaded_coordinator(self, key: str) -> CoordinatorPartition[AnyShard] | None:
        partition = self._partitions.get(self._partition_for(key).partition)
        return partition if partition is not None and partition.is_loaded else None

    async def end_transaction(
        self,
        partition: int,
        *,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        marker: EndMarker,
        transaction_version: int = 0,
    ) -> None:
        """Write a transaction marker to a partition, and apply or discard the pending records.

        The call may be repeated. Raises CoordinatorNotAvailable, NotCoordinator,
        CoordinatorLoadInProgress, InvalidProducerEpoch, TransactionCoordinatorFenced.
        """
        await self._coordinator_of_partition(partition).end_transaction(
            TransactionMarker(producer_id, producer_epoch, marker, transaction_version)
        )

    def partition(self, key: str) -> TopicPartition:
        """Return the partition that has a key. Raises NotCoordinator."""
        return self._coordinator_of_key(key).partition

    async def whole_shard(self, key: str) -> AnyShard:
        """As `shard`, but wait while it has only a part of a large write."""
        partition = self._coordinator_of_key(key)
        await partition.wait_until_applied()
        return partition.shard

    def shard(self, key: str) -> AnyShard:
        """Return the state of a key's partition, as it is committed.

        Raises NotCoordinator, CoordinatorLoadInProgress.
        """
        return self._coordinator_of_key(key).shard

    def loaded_shards(self) -> Iterator[AnyShard]:
        return iter(self.loaded().values())

    def loaded(self) -> Mapping[int, AnyShard]:
        """Return the state of each partition that can take requests."""
        return {
            number: partition.shard
            for number, partition in self._partitions.items()
            if partition.is_loaded
        }

    def unapplied_deltas(self) -> list[MetadataDelta]:
        """Return the changes of the metadata on which a shard is still working."""
        return [
            delta for partition in self._partitions.values() for delta in partition.unapplied_deltas
        ]

    @property
    def loading_count(self) -> int:
        """The number of partitions for which `Standby.is_loading` is true."""
        return sum(standby.is_loading for standby in self._standbys.values())

    def backlogs(self) -> list[int | None]:
        """Return `Standby.backlog_count` for each partition of which this broker has a replica."""
        topic = self._metadata.image.topics.get(self.tenant.topic)
        if topic is None:
            return []
        hosted = [
            number
            for number, partition in topic.partitions.items()
            if self._settings.node_id in partition.replicas
        ]
        return [
            self._standbys[number].backlog_count if number in self._standbys else None
            for number in hosted
        ]

    async def collect[Item](self, view: Callable[[AnyShard], Iterable[Item | None]]) -> list[Item]:
        """Return what `view` yields for each shard of this broker, without None.

        `view` should do only a little work for each item, because the event loop runs only between
        items. It can yield None to allow a pause.

        Waits up to READY_WAIT_MS for shards that are being loaded, and then raises
        CoordinatorLoadInProgress.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(READY_WAIT_MS / 1000):
                loading = [each for each in self._partitions.values() if not each.is_loaded]
                for partition in loading:
                    await partition.wait_until_loaded()
        shards = [partition.shard for partition in self._partitions.values()]

        def steps() -> Generator[None, None, list[Item]]:
            items = []
            for item in itertools.chain.from_iterable(map(view, shards)):
                if item is not None:
                    items.append(item)
                yield
            return items

        return await self._slices.run(steps())

    def _coordinator_of_key(self, key: str) -> CoordinatorPartition[AnyShard]:
        return self._coordinator_of_partition(self._partition_for(key).partition)

    def _coordinator_of_partition(self, number: int) -> CoordinatorPartition[AnyShard]:
        partition = self._partitions.get(number)
        if partition is None:
            raise NotCoordinator(f"this broker does not lead {self.tenant.topic}-{number}")
        return partition

    def _partition_for(self, key: str) -> TopicPartition:
        return self._auto_topics.partition_of(self.tenant.topic, key)
