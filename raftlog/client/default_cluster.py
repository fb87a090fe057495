"""Chooses the cluster for a command, `raftlog.read` or `raftlog.write` if the user names none."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from .session import BOOTSTRAP_DEFAULT

CONFIG_VARIABLE: Final = "RAFTLOG_CLIENT_CONFIG"
BOOTSTRAP_VARIABLE: Final = "KAFKA_BOOTSTRAP_SERVERS"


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
        servers = os.environ.get(BOOTSTRAP_VARIABLE, BOOTSTRAP_DEFAULT)
    return servers, config, profile
