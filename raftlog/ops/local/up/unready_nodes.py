"""Finds the settings with which a node would run, but never become ready as a broker.

`raftlog up` waits for all its brokers, so it refuses them. `raftlog doctor DIR` reports them.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.errors import ConfigError
from raftlog.base.text.decoding import NotText
from raftlog.base.text.properties import read_text
from raftlog.ops.local.files.node_files import config_of, prepared_nodes

# If these come from elsewhere, the files alone prove nothing.
DECIDING_SETTINGS: Final = (
    "process.roles",
    "inter.broker.listener.name",
    "security.inter.broker.protocol",
)


def why_never_ready(directory: Path, overrides: Mapping[str, str]) -> Iterator[tuple[Path, str]]:
    """Yield the file of each such node, and a sentence that says what to change in it."""
    nodes: dict[Path, Settings] = {}
    for number in prepared_nodes(directory):
        config = config_of(directory, number)
        with contextlib.suppress(ConfigError, NotText, OSError):  # The node says that, and ends.
            nodes[config] = load(read_text(config), environ=os.environ, overrides=overrides)

    brokers = [each for each in nodes.values() if each.is_broker]
    for config, own in nodes.items():
        others = [each for each in brokers if each is not own and not _can_replicate(own, each)]
        if not own.is_broker:
            yield config, _without_broker(config, own)
        elif 2 * len(others) >= len(brokers):  # The smaller part of the cluster stays fenced.
            yield config, _mismatched(config, own, others[0])


def _listeners_of(node: Settings) -> list[str]:
    return [endpoint.listener for endpoint in node.advertised_endpoints]


def _can_replicate(one: Settings, other: Settings) -> bool:
    pairs = ((one, other), (other, one))
    return all(
        follower.inter_broker_listener_name in _listeners_of(leader) for follower, leader in pairs
    )


def _without_broker(config: Path, node: Settings) -> str:
    return (
        f"node {node.node_id} is no broker, but each node of `raftlog up` must be one: in "
        f"{config}, set process.roles=broker,controller, and give it a listener for clients"
    )


def _mismatched(config: Path, node: Settings, other: Settings) -> str:
    return (
        f"broker {node.node_id} has the listeners {', '.join(_listeners_of(node))}, but broker "
        f"{other.node_id} has {', '.join(_listeners_of(other))}, so they can't replicate: in "
        f"{config}, use the same names and the same inter.broker.listener.name as the others"
    )
