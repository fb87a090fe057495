"""A client that changes topic, broker and cluster-wide configs, and the checks of the result.

It changes `flush.ms` to very large values, which have no other effect. Each value is used once.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster.clients import Client
from tests.simulation.cluster.fragile import FragileCluster

TOPIC_RESOURCE = 2
BROKER_RESOURCE = 4
SET = 0
DELETE = 1
TOPIC_CONFIG: Final = "flush.ms"
BROKER_CONFIG: Final = "log.flush.interval.ms"
FIRST_VALUE: Final = 10**12
DEFAULT: Final = 2**63 - 1
PAUSE_MS_MAX: Final = 1_500

Resource = tuple[int, str]


class Configurer(Client):
    """Remembers each resource's last acknowledged value, and all that may have been written."""

    def __init__(self, *args: Any, topic: str, node_id: int, port: int) -> None:
        super().__init__(*args)
        self._topic = topic
        self._node_id = node_id
        self._port = port
        self._acknowledged: dict[Resource, str | None] = {}
        self._possible: dict[Resource, set[str | None]] = {}
        self._next_value = FIRST_VALUE
        self.count = 0

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            resource = self.rng.choice(
                [
                    (TOPIC_RESOURCE, self._topic),
                    (BROKER_RESOURCE, ""),
                    (BROKER_RESOURCE, str(self._node_id)),
                ]
            )
            self._next_value += 1
            await self._alter(resource, None if self.rng.random() < 0.2 else str(self._next_value))
            await self.pause(PAUSE_MS_MAX)

    async def _alter(self, resource: Resource, value: str | None) -> None:
        name = TOPIC_CONFIG if resource[0] == TOPIC_RESOURCE else BROKER_CONFIG
        config = {
            "name": name,
            "value": value,
            "config_operation": DELETE if value is None else SET,
        }
        fields = {
            "resources": [
                {"resource_type": resource[0], "resource_name": resource[1], "configs": [config]}
            ],
            "validate_only": False,
        }
        own = resource == (BROKER_RESOURCE, str(self._node_id))
        port = self._port if own else self.rng.choice(list(self._bootstrap()))
        try:
            # Ask one broker, once: a broker may still forward a request after its client gave up,
            # and each value must be requested only once.
            answer = await self.ask(port, ApiKey.INCREMENTAL_ALTER_CONFIGS, fields)
        except PeerUnreachable:
            self._possible.setdefault(resource, set()).add(value)
            return
        if answer.responses[0].error_code == ErrorCode.none:
            self._acknowledged[resource] = value
            self.count += 1
        else:  # A timeout, or the controller was deposed before it could respond.
            self._possible.setdefault(resource, set()).add(value)

    def check_end(self, cluster: FragileCluster) -> list[str]:
        """Return what is wrong in the newest image and in the settings that the nodes use."""
        held = {
            resource: values.get(TOPIC_CONFIG, values.get(BROKER_CONFIG))
            for resource, values in cluster.newest.configs.items()
        }
        problems = []
        for resource in {*self._acknowledged, *self._possible}:
            allowed = {self._acknowledged.get(resource), *self._possible.get(resource, ())}
            if held.get(resource) not in allowed:
                problems.append(
                    f"config lost: {resource} is {held.get(resource)}, "
                    f"acknowledged was {self._acknowledged.get(resource)}"
                )
        common = held.get((BROKER_RESOURCE, ""))
        for node_id, node in sorted(cluster.nodes.items()):
            text = held.get((BROKER_RESOURCE, str(node_id))) or common
            default = DEFAULT if text is None else int(text)
            if (node.dynamic.current.log_flush_interval_ms or DEFAULT) != default:
                problems.append(
                    f"setting not applied: node {node_id} has "
                    f"{node.dynamic.current.log_flush_interval_ms}, not {text}"
                )
            for name, log in {} if node.logs is None else node.logs.logs.items():
                own = held.get((TOPIC_RESOURCE, name.topic))
                if log.config.flush_ms != (default if own is None else int(own)):
                    problems.append(
                        f"config not applied: {name} on node {node_id} has flush.ms "
                        f"{log.config.flush_ms}, not {own or default}"
                    )
        return problems
