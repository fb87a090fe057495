"""The Kafka requests that create, read and write the registry's topic, which has one partition."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftlog.base.errors import ErrorCode, RaftlogError
from raftlog.base.ids import Offset, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.error_phrases import TOO_FEW_MACHINES
from raftlog.base.system.clocks import wall_ms
from raftlog.base.text.addresses import Server
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.async_brokers import BROKER_RESOURCE, TOPIC_RESOURCE, AsyncBrokers
from raftlog.clients.connection.lookups import EARLIEST, LATEST, metadata_request
from raftlog.node.network.peer_login import Login
from raftlog.node.network.peers import PeerConnection

CLIENT_ID: Final = "schema-registry"
TIMEOUT_MS: Final = 10_000  # For each request.
FETCH_BYTES: Final = 4 * 1024 * 1024
REPLICAS: Final = 3
TOPICS_PER_REQUEST: Final = 200
NAME_CHARS_MAX: Final = 1000
OPERATIONS_VERSION_MAX: Final = 9  # The Metadata version used to ask for authorized operations.
COMPACT: Final = "compact"
# Hosted clusters allow only some configs.
REFUSED_CONFIG: Final = (ErrorCode.policy_violation, ErrorCode.invalid_config)
CONFIGS: Final = "configs"  # A separate connection, for requests that must not wait behind a write.


class Topic:
    """A client for the registry's topic.

    The methods raise RaftlogError if the cluster does not answer, and ApiError if it refuses.
    """

    def __init__(self, servers: str, name: str, login: Login | None) -> None:
        self.name = name
        # None if the login may not read the configs of the topic.
        self.batch_bytes_max: int | None = None
        self._partition = TopicPartition(name, 0)
        self._brokers = AsyncBrokers(
            servers, client_id=CLIENT_ID, timeout_ms=TIMEOUT_MS, login=login
        )

    @property
    def cluster_id(self) -> str:
        return self._brokers.cluster_id

    @property
    def leader_address(self) -> str | None:
        address = self._brokers.leader_address(self._partition)
        return None if address is None else str(Server(*address))

    def close(self) -> None:
        self._brokers.close()

    async def prepare(self) -> None:
        """Create the topic if it is missing.

        Raises RaftlogError if it has more than one partition.
        """
        metadata = await self._brokers.metadata([self.name])
        (found,) = metadata.topics
        if found.error_code == ErrorCode.unknown_topic_or_partition:
            await self._create(min(REPLICAS, len(metadata.brokers)))
            return
        self._brokers.check(found.error_code, about=f"topic {self.name}")
        if len(found.partitions) != 1:
            raise RaftlogError(
                f"topic {self.name} has {len(found.partitions)} partitions; "
                "a registry needs exactly one"
            )

    async def _create(self, replicas: int, *, flushes: bool = True) -> None:
        configs = [{"name": "cleanup.policy", "value": COMPACT}]
        if flushes:  # The id of a schema that a power cut has taken would be given again.
            configs.append({"name": "flush.messages", "value": "1"})
        topic = {
            "name": self.name,
            "num_partitions": 1,
            "replication_factor": replicas,
            "assignments": [],
            "configs": configs,
        }
        request = {"topics": [topic], "timeout": TIMEOUT_MS, "validate_only": False}
        (result,) = (await self._brokers.ask(ApiKey.CREATE_TOPICS, request)).topics

        # Retry with fewer replicas only if brokers share machines. After a temporary cause, such as
        # a cordon, the topic would keep too few replicas permanently. Only the message tells the
        # causes apart: they have the same error code, and Metadata names neither machines nor
        # cordons.
        has_too_few_machines = (
            result.error_code == ErrorCode.invalid_replication_factor
            and TOO_FEW_MACHINES in (result.error_message or "")
        )
        if has_too_few_machines and replicas > 1:
            await self._create(replicas - 1, flushes=flushes)
        elif flushes and result.error_code in REFUSED_CONFIG:
            await self._create(replicas, flushes=False)
        elif result.error_code != ErrorCode.topic_already_exists:  # Another instance was faster.
            self._brokers.check(result.error_code, result.error_message, about=f"topic {self.name}")

    async def check_policy(self) -> None:
        """Raise RaftlogError if the cluster would delete old schemas."""
        policy = (await self.read_configs()).get("cleanup.policy", COMPACT)
        if policy != COMPACT:
            fix = shell_command(
                "raftlog", "configs", "set", "topic", names=(self.name, f"cleanup.policy={COMPACT}")
            )
            raise RaftlogError(
                f"topic {self.name} has cleanup.policy={policy}, "
                f"so the cluster would delete old schemas; set it with `{fix}`"
            )

    async def read_configs(self) -> dict[str, str]:
        """Return the topic's cleanup policy and size limit, and update `batch_bytes_max`.

        The result is empty if the login may not read the configs.
        """
        found = await self._configs(TOPIC_RESOURCE, ["cleanup.policy", "max.message.bytes"])
        self.batch_bytes_max = (
            int(found["max.message.bytes"]) if "max.message.bytes" in found else None
        )
        return found

    async def broker_setting(self, name: str) -> str | None:
        """Return a setting of the leader broker, or None if it is unknown or may not be read."""
        return (await self._configs(BROKER_RESOURCE, [name])).get(name)

    async def _configs(self, kind: int, keys: Sequence[str]) -> dict[str, str]:
        leader = await self._brokers.leader(self._partition, lane=CONFIGS)
        (found,) = await self._brokers.configs(
            kind,
            [self.name if kind == TOPIC_RESOURCE else str(leader)],
            keys,
            node_id=leader,
            lane=CONFIGS,
        )
        if found.error_code not in (
            ErrorCode.topic_authorization_failed,
            ErrorCode.cluster_authorization_failed,
        ):
            self._brokers.check(found.error_code, found.error_message, about=f"topic {self.name}")
        return {config.name: config.value for config in found.configs if config.value is not None}

    async def start(self) -> Offset:
        """Return the offset of the first record."""
        return await self._brokers.offset(self._partition, EARLIEST)

    async def end(self) -> Offset:
        """Return the end of the committed records."""
        return await self._brokers.offset(self._partition, LATEST)

    async def read(self, offset: Offset) -> memoryview:
        """Return the batches that start at an offset. Wait briefly if there are none."""
        return await self._brokers.fetch(self._partition, offset, size_bytes=FETCH_BYTES)

    async def write(
        self,
        records: Sequence[tuple[bytes, bytes | None]],
        *,
        producer_id: int,
        epoch: int,
        sequence: int,
    ) -> Offset:
        """Append one batch, and return its offset when all in-sync replicas have it."""
        now_ms = wall_ms()
        batch = encode_batch(
            [Record(0, now_ms, key, value) for key, value in records],
            producer_id=producer_id,
            producer_epoch=epoch,
            base_sequence=sequence,
        )
        return await self._brokers.produce(self._partition, batch)


async def operations_on(broker: PeerConnection, topics: Sequence[str]) -> dict[str, int]:
    """Return the operations that the user of a connection may do, as a bit set for each topic.

    The topics need not exist.
    """
    names = [name for name in topics if 0 < len(name) <= NAME_CHARS_MAX]
    found: dict[str, int] = {}
    for first in range(0, len(names), TOPICS_PER_REQUEST):
        request = metadata_request(names[first : first + TOPICS_PER_REQUEST])
        request |= {"include_topic_authorized_operations": True}
        version = min(broker.version_of(ApiKey.METADATA), OPERATIONS_VERSION_MAX)
        answer = await broker.request(
            ApiKey.METADATA, request, version=version, timeout_ms=TIMEOUT_MS
        )
        found |= {topic.name: max(0, topic.topic_authorized_operations) for topic in answer.topics}
    return found
