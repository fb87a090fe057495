"""The options of a cluster on this machine, and the checks that need none of its files."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.config.flushing import FLUSH_SETTINGS
from raftlog.base.config.variables import variable_of
from raftlog.base.extras import require
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.ops.local.files.durability import with_durability
from raftlog.ops.local.files.node_files import ALL_ADDRESSES, OF_ONE_NODE

HOST: Final = "127.0.0.1"
# One value of these may suit all nodes. Nodes ignore `broker.id`, and say so in their logs.
ALLOWED_FOR_ALL: Final = ("process.roles", "cordoned.log.dirs", "broker.id")
# These settings decide which records a topic without configs of its own keeps.
LIMITS: Final = (
    "log.cleanup.policy",
    "log.retention.ms",
    "log.retention.minutes",
    "log.retention.hours",
    "log.retention.bytes",
    "log.cleaner.min.compaction.lag.ms",
)


class Place(NamedTuple):
    """The host on which the nodes listen, and the host that they advertise to clients."""

    host: str
    advertised: str


@dataclass(frozen=True, kw_only=True)
class UpOptions:
    """The options of `raftlog up`.

    None keeps the value of an existing cluster. Raises InvalidArgument, ConfigError.
    """

    directory: Path
    nodes: int | None = None
    base_port: int | None = None
    host: str | None = None
    advertise: str | None = None
    secure: bool = False
    insecure: bool = False
    durable: bool | None = None  # None leaves the flush settings of the nodes as they are.
    # A directory, or s3://BUCKET/PREFIX. With it, the `archive.s3.…` of `settings` are stored, too.
    archive: str | None = None
    replaced: Sequence[int] = ()  # The nodes whose data is lost, and which are prepared again.
    # They override the files of all nodes during this run.
    settings: Mapping[str, str] = field(default_factory=dict)
    console: bool = False  # It counts only for this run, as does `registry`.
    console_port: int | None = None
    registry: bool = False
    registry_port: int | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "directory", self.directory.absolute())
        if self.nodes is not None and self.nodes < 1:
            raise InvalidArgument(f"a cluster needs at least one node, not {self.nodes}")
        per_node = OF_ONE_NODE.difference(ALLOWED_FOR_ALL)
        if wrong := next((name for name in self.settings if name in per_node), None):
            instead = f"see --host, --advertise and --base-port, or the files in {self.directory}"
            raise InvalidArgument(f"--set {wrong} would be the same for all nodes; {instead}")
        with_durability(self.settings, self.durable)  # It refuses a contradiction.
        _check_name(self.place.advertised)
        if self.registry:
            require("--registry", extra="registry")

    @cached_property
    def place(self) -> Place:
        return place_of(self.host, self.advertise, is_protected=self.secure or self.insecure)

    @property
    def flush_overrides(self) -> dict[str, str]:
        """The flush settings that override the files of the nodes during this run."""
        variables = {name: os.environ.get(variable_of(name)) for name in FLUSH_SETTINGS}
        found = variables | {
            name: self.settings[name] for name in variables if name in self.settings
        }
        return {name: value for name, value in found.items() if value is not None}


def limits_in(settings: Mapping[str, str]) -> dict[str, str]:
    return {name: settings[name] for name in LIMITS if name in settings}


def place_of(host: str | None, advertise: str | None, *, is_protected: bool) -> Place:
    """Choose the hosts to listen on and to advertise.

    Raises InvalidArgument if other machines could reach a cluster without --secure or --insecure.
    """
    host = host or HOST
    if host not in ("localhost", HOST, "::1") and not is_protected:
        raise InvalidArgument(
            f"everybody who reaches this machine would have access with --host {host}; "
            "add --secure, or --insecure to allow that"
        )
    return Place(host, advertise or (own_address() if host in ALL_ADDRESSES else host))


def _check_name(host: str) -> None:
    """Raise InvalidArgument if this machine can't resolve the advertised host.

    The nodes also use it to reach each other, so the cluster would never become ready.
    """
    try:
        socket.getaddrinfo(host, None)
    except OSError:
        raise InvalidArgument(
            f"this machine can't resolve {host!r}; "
            "give a name or address that nodes and clients can use with --advertise"
        ) from None


def own_address() -> str:
    """The address by which other machines reach this one. Nothing is sent."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            # Connecting a UDP socket only chooses a route. The address is reserved (RFC 5737).
            probe.connect(("192.0.2.1", 9))
        except OSError:
            return _own_name()
        address: str = probe.getsockname()[0]
        return address


def _own_name() -> str:
    """The name of a machine without a default route, or loopback if that name leads elsewhere."""
    name = socket.gethostname()
    return name if is_own_address(name) else HOST


def is_own_address(host: str) -> bool:
    """True if this machine has the address now."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        try:
            probe.bind((host, 0))
        except OSError:
            return False
    return True
