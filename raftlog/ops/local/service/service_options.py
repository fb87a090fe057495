"""Checks the options with which `raftlog start` runs a node as a service or in a container."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from raftlog.base.config.variables import HEALTH_LISTENER, NEW_CLUSTER_AT, variable_of
from raftlog.base.system import service_manager
from raftlog.base.text.addresses import PORT_MAX
from raftlog.base.text.times import parse_moment
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.node.server.service.managed import ServiceOptions

OF_CONTROLLERS: Final = ("controller.quorum.voters", "controller.quorum.bootstrap.servers")


def service_options(
    config: Path | None, overrides: Mapping[str, str], *, health_listener: str, new_cluster_at: str
) -> ServiceOptions:
    """Return the options of a node with this file, or with only variables and `overrides`.

    Raises InvalidArgument.
    """
    if config is None and not any(
        name in overrides or variable_of(name) in os.environ for name in OF_CONTROLLERS
    ):
        raise InvalidArgument(
            "give the node's .properties file with -c, "
            f"or its settings in variables such as {variable_of(OF_CONTROLLERS[0])}"
        )
    if config is not None and new_cluster_at:
        raise InvalidArgument(
            f"--new-cluster-at ({NEW_CLUSTER_AT}) is for nodes without a file; "
            "prepare this one with `raftlog quorum init`"
        )
    return ServiceOptions(
        health_address=_address(health_listener) if health_listener else None,
        prepares=config is None,
        new_cluster_at_ms=_time_ms(new_cluster_at) if new_cluster_at else None,
        notifies=service_manager.is_listening(),
    )


def _address(text: str) -> tuple[str, int]:
    host, colon, port = text.strip().rpartition(":")
    is_number = port.isdecimal() and len(port) <= len(str(PORT_MAX))
    if not (colon and is_number and 0 < int(port) <= PORT_MAX):
        raise InvalidArgument(
            f"--health-listener ({HEALTH_LISTENER}) must be HOST:PORT, such as 0.0.0.0:9405, "
            f"not {text!r}"
        )
    return host.strip("[]"), int(port)


def _time_ms(text: str) -> int:
    """Parse `--new-cluster-at`, which must be an absolute time with its zone.

    A relative time such as `now` or `12:00` would allow bootstrapping a new cluster at later
    starts.
    """
    try:
        moment = parse_moment(text)
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        raise InvalidArgument(
            f"--new-cluster-at ({NEW_CLUSTER_AT}) must be a time with its zone, "
            f"as `date -u +%FT%TZ` prints it, not {text!r}"
        )
    return round(moment.timestamp() * 1000)
