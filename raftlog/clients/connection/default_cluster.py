"""Chooses the cluster for a command, `Admin` or a function, if none is named."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from .default_address import DefaultNode
from .session import BOOTSTRAP_DEFAULT

CONFIG_VARIABLE: Final = "RAFTLOG_CLIENT_CONFIG"
BOOTSTRAP_VARIABLE: Final = "KAFKA_BOOTSTRAP_SERVERS"
# The fixture `raftlog_default_cluster` sets this. As a variable, it also reaches child processes.
TEST_SERVERS_VARIABLE: Final = "TEST_SERVERS_OF_RAFTLOG"

# The `bootstrap_servers` of each test cluster that runs in this process.
kit_servers: Final[set[str]] = set()


class _Unnamed(str):
    """The default address as a default. A user who names that address means only its node."""


UNNAMED: Final[str] = _Unnamed(BOOTSTRAP_DEFAULT)


def default_node_for(servers: object) -> DefaultNode | None:
    """Return the `default_node` of a session with the servers that this module has chosen."""
    return DefaultNode() if isinstance(servers, _Unnamed) else None


def servers_of_test() -> str | None:
    """Return the address with which a running test replaces each default cluster."""
    return os.environ.get(TEST_SERVERS_VARIABLE) or None


def default_kit_servers() -> str | None:
    """Return the address that the variables name, if it is a test cluster of this process."""
    servers = os.environ.get(BOOTSTRAP_VARIABLE)
    return servers if servers in kit_servers and not os.environ.get(CONFIG_VARIABLE) else None


def choose_cluster(
    servers: str | None, config: Path | None, profile: str | None
) -> tuple[str, Path | None, str | None]:
    """Return the bootstrap servers, the file of client properties, and the profile that was used.

    An argument overrides an environment variable, and a variable overrides the current profile.
    The client properties may name the servers, too, unless an argument or a profile does.
    Raises ClientError.
    """
    is_cluster_named = bool(
        servers or config or os.environ.get(CONFIG_VARIABLE) or os.environ.get(BOOTSTRAP_VARIABLE)
    )
    if profile is not None or not is_cluster_named:
        from .profiles import read_profiles

        profiles = read_profiles()
        profile = profile or profiles.current
    if profile is not None:
        found = profiles.find(profile)
        servers = servers or found.bootstrap_servers
        config = config or (Path(found.client_config) if found.client_config else None)
    elif config is None and (variable := os.environ.get(CONFIG_VARIABLE)):
        config = Path(variable)

    if servers is None and config is not None:
        from .properties import read_client_properties

        servers = read_client_properties(config).get("bootstrap.servers")
    if servers is None:
        servers = os.environ.get(BOOTSTRAP_VARIABLE, UNNAMED)
    return servers, config, profile


def cluster_of_call(servers: Any, config: Any) -> tuple[Any, Any]:
    """Complete the arguments `bootstrap_servers` and `client_config`. `Admin` checks them later."""
    if servers is None and (replacement := servers_of_test()):
        return replacement, None  # The client properties belong to the real cluster.
    if servers is None and isinstance(config, Mapping):
        servers = config.get("bootstrap.servers", os.environ.get(BOOTSTRAP_VARIABLE, UNNAMED))
    elif servers is None and isinstance(config, str | os.PathLike | None):
        servers, config, _ = choose_cluster(None, None if config is None else Path(config), None)
    return servers, config
