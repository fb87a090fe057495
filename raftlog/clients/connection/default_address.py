"""The default address, and the nodes that stand in for it while its own node does not answer.

A `raftlog up` that listens at the default address keeps a record of its cluster. It locks that
file while it runs, so a record that a killed process has left behind is ignored.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.codes import ApiKey
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.system.locks import is_locked
from raftlog.base.text.addresses import PORT_DEFAULT

from .errors import ClientError, Unreachable
from .known_brokers import Address
from .profiles import NoHome, profiles_file

if TYPE_CHECKING:
    from .login import ClientLogin

ADDRESS_DEFAULT: Final = ("127.0.0.1", PORT_DEFAULT)
DIRECTORY_DEFAULT: Final = Path("raftlog-data")
RECORD_FILE: Final = ".up.nodes"
# A node on this machine answers within milliseconds. If it is only slow, another node does as well.
PROMPT_S: Final = 0.3
CHOICE_KEPT_S: Final = 1.0


class RunningCluster(NamedTuple):
    """A cluster of `raftlog up`. `others` are its nodes except the one at the default address."""

    cluster_id: str
    others: tuple[Address, ...]

    def as_text(self) -> str:
        return json.dumps(self._asdict())


def record_paths(directory: Path) -> Iterator[Path]:
    """Yield the places of the record. The second one is found from any working directory."""
    yield directory / RECORD_FILE
    with suppress(NoHome):
        yield profiles_file().with_name(RECORD_FILE)


def running_cluster() -> RunningCluster | None:
    """Return the cluster that `raftlog up` runs at the default address, if there is one."""
    for path in filter(os.path.isfile, record_paths(DIRECTORY_DEFAULT)):
        with suppress(OSError, ValueError, LookupError, TypeError):
            found = json.loads(path.read_bytes())
            others = tuple((str(host), int(port)) for host, port in found["others"])
            if is_locked(path, pauses_s=()):
                return RunningCluster(found["cluster_id"], others)
    return None


class DefaultNode:
    """The node that a session without an address uses. Threads may share it.

    If `directory` has a cluster, the node must belong to it. The default is the nearest
    `raftlog-data`, in the working directory or above it.
    """

    def __init__(self, directory: Path | None = None) -> None:
        self.directory = directory or _nearest_directory()
        self._cluster: RunningCluster | None = None
        self._chosen = ADDRESS_DEFAULT
        self._valid_until_s = -math.inf

    def __reduce__(self) -> tuple[type[DefaultNode], tuple[Path]]:
        """Another process chooses again. Its clock may be another one."""
        return DefaultNode, (self.directory,)

    def address(self, login: ClientLogin | None, *, patience_s: float) -> Address:
        """Return the default address, or another node of its cluster if only that one answers.

        This connects to nothing unless `raftlog up` runs at the default address.
        """
        cluster = running_cluster()
        if cluster is None:
            return ADDRESS_DEFAULT
        if cluster != self._cluster or monotonic_s() >= self._valid_until_s:
            # The last choice comes first, so that a frozen node delays a program only once.
            first = self._chosen if cluster == self._cluster else ADDRESS_DEFAULT
            found = _answering_node(cluster, first, login, patience_s=patience_s)
            self._chosen = found or ADDRESS_DEFAULT
            self._valid_until_s = monotonic_s() + (CHOICE_KEPT_S if found else patience_s)
            self._cluster = cluster
        return self._chosen


def _nearest_directory() -> Path:
    try:
        here = Path.cwd()
    except OSError:  # The working directory may have been deleted.
        return DIRECTORY_DEFAULT
    places = [folder / DIRECTORY_DEFAULT for folder in (here, *here.parents)]
    return next(filter(os.path.isdir, places), places[0])


def _answering_node(
    cluster: RunningCluster, first: Address, login: ClientLogin | None, *, patience_s: float
) -> Address | None:
    from .wire import WireClient

    for address in dict.fromkeys([first, *cluster.others, ADDRESS_DEFAULT]):
        timeout_s = PROMPT_S if address == first else patience_s / len(cluster.others)
        try:
            with WireClient(*address, timeout_s=timeout_s, login=login) as client:
                client.supported_versions()
                if address == ADDRESS_DEFAULT:
                    return address
                # Another cluster may have taken the port of a node that is down.
                if client.request(ApiKey.DESCRIBE_CLUSTER, {}).cluster_id == cluster.cluster_id:
                    return address
        except ClientError as error:
            # The caller gets a refusal again when it connects, and explains it.
            if address == ADDRESS_DEFAULT and not isinstance(error, Unreachable):
                return address
    return None
