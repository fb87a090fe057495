"""`KafkaContainer` with the interface of testcontainers' class of the same name.

It starts a raftlog node in this process, not a container.

    from raftlog.testing import KafkaContainer

    with KafkaContainer() as kafka:
        producer = KafkaProducer(bootstrap_servers=kafka.get_bootstrap_server())
"""

from __future__ import annotations

from collections.abc import Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self

from raftlog.base.config.node import key_of
from raftlog.testing.cluster import Cluster
from raftlog.testing.host.ports import HOST

BROKER_PORT: Final = 9092  # The port of the second listener that Kafka has in a container.
NOT_STARTED: Final = "the container is not started"

# The cluster chooses these settings itself, so `KAFKA_…` variables for them are ignored.
_CHOSEN_SETTINGS: Final = frozenset(
    [
        "advertised.listeners",
        "broker.id",
        "controller.listener.names",
        "controller.quorum.voters",
        "inter.broker.listener.name",
        "listeners",
        "listener.security.protocol.map",
        "log.dir",
        "log.dirs",
        "node.id",
        "process.roles",
    ]
)


class KafkaContainer:
    """A Kafka cluster of one node.

    `cluster` is the `Cluster` behind it, with its faults and its view of records and groups.

    Settings in `KAFKA_…` variables have an effect if raftlog has them. The name, the network and
    the like are accepted and have none. What needs a real container, such as `exec`, raises
    AttributeError.
    """

    def __init__(
        self,
        image: str = "",
        port: int = 9093,
        wait_strategy_check_string: str = "",
        listener_name: str = "PLAINTEXT",
        security_protocol: str = "PLAINTEXT",
        *,
        env: Mapping[str, str] | None = None,
        **kwargs: Any,
    ) -> None:
        if security_protocol != "PLAINTEXT":
            raise ValueError(
                f"this container has no listener with {security_protocol}: only PLAINTEXT"
            )
        self.image = image
        self.port = port
        self.listener_name = listener_name
        self.security_protocol = security_protocol
        self.kraft_enabled = False
        self.cluster_id = "MkU3OEVBNTcwNTJENDM2Qk"
        self.env: dict[str, str] = {"KAFKA_OFFSETS_TOPIC_NUM_PARTITIONS": "1", **(env or {})}
        self._host_port = 0
        self._cluster: Cluster | None = None

    def with_kraft(self) -> Self:
        """Accept the option. It changes nothing, because raftlog always uses KRaft."""
        self.kraft_enabled = True
        return self

    def with_cluster_id(self, cluster_id: str) -> Self:
        self.cluster_id = cluster_id
        return self

    def with_env(self, key: str, value: str) -> Self:
        """Set a variable. `KAFKA_NUM_PARTITIONS` is the setting `num.partitions`."""
        self.env[key] = value
        return self

    def with_envs(self, **variables: str) -> Self:
        self.env.update(variables)
        return self

    def with_bind_ports(self, container: str | int, host: str | int | None = None) -> Self:
        """Choose the port on this machine.

        Args:
            container: Kafka's port in a container: `port`, or 9092.
            host: The port on this machine. By default, a free one.

        Raises:
            ValueError: Kafka would not listen on the port `container`.
        """
        self._check_port(container)
        self._host_port = _port_number(host or 0)
        return self

    def _without_effect(self, *args: Any, **kwargs: Any) -> Self:
        """Accept an option that has no effect without a real container."""
        return self

    with_exposed_ports = _without_effect
    with_kwargs = _without_effect
    with_name = _without_effect
    with_network = _without_effect
    with_network_aliases = _without_effect
    with_tmpfs_mount = _without_effect
    maybe_emulate_amd64 = _without_effect
    waiting_for = _without_effect

    def start(self, timeout: int = 30) -> Self:
        """Start the node and wait until it is ready."""
        self._cluster = Cluster(1, _settings(self.env), port=self._host_port)
        self._cluster.cluster_id = self.cluster_id
        self._cluster.start()
        return self

    def stop(self, force: bool = True, delete_volume: bool = True) -> None:
        """Stop the node and delete its data."""
        if self._cluster is not None:
            self._cluster.close()
            self._cluster = None

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()

    @property
    def cluster(self) -> Cluster:
        """The running cluster. Raises RuntimeError if the container is not started."""
        if self._cluster is None:
            raise RuntimeError(NOT_STARTED)
        return self._cluster

    @property
    def status(self) -> str:
        return "not_started" if self._cluster is None else "running"

    def get_bootstrap_server(self) -> str:
        """Return the value for a client's `bootstrap.servers`."""
        return self.cluster.bootstrap_servers

    def get_container_host_ip(self) -> str:
        return HOST

    def get_exposed_port(self, port: int) -> int:
        """Return the port on this machine for Kafka's port in a container.

        Raises:
            ValueError: Kafka would not listen on `port`.
            RuntimeError: The container is not started.
        """
        self._check_port(port)
        _, _, host_port = self.get_bootstrap_server().rpartition(":")
        return int(host_port)

    def _check_port(self, port: str | int) -> None:
        if _port_number(port) not in (self.port, BROKER_PORT):
            raise ValueError(
                f"Kafka does not listen on port {port} in this container, but on {self.port}"
            )

    if not TYPE_CHECKING:  # Type checkers report unknown names themselves.

        def __getattr__(self, name: str) -> NoReturn:
            raise AttributeError(
                f"KafkaContainer.{name} needs a real container, "
                "but this one is a raftlog node in your process. "
                "See KafkaContainer.cluster for what a test can do with it, such as create_topic"
            )


def _port_number(port: str | int) -> int:
    """Return the number of a port that may be written as `9093/tcp`."""
    return int(str(port).partition("/")[0])


def _settings(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the settings in the variables, as Kafka's images name them: `_` for a dot."""
    named = {
        name.removeprefix("KAFKA_").lower().replace("_", "."): value
        for name, value in variables.items()
        if name.startswith("KAFKA_")
    }
    return {
        name: str(value)
        for name, value in named.items()
        if key_of(name) is not None and name not in _CHOSEN_SETTINGS
    }
