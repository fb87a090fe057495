"""Which cluster a command, `raftlog.read` or `raftlog.write` means if it does not name one."""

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
    """Return the bootstrap servers, the file of client properties, and the name of the profile if
    one chose them.

    Raises ClientError.

    An argument overrides a variable, and a variable overrides the profile that is in use. The
    client properties also say where the cluster is, unless an argument does.
    """
    if profile is not None or not (
        servers or config or os.environ.get(CONFIG_VARIABLE) or os.environ.get(BOOTSTRAP_VARIABLE)
    ):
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
    return (
        os.environ.get(BOOTSTRAP_VARIABLE, BOOTSTRAP_DEFAULT) if servers is None else servers,
        config,
        profile,
    )
