"""Records the nodes of a cluster that listens at the default address.

Commands without an address then survive the loss of that one node: see
`raftlog.clients.connection.default_address`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from raftlog.base.system.file_identity import FileIdentity
from raftlog.base.system.locks import take_lock
from raftlog.clients.connection.default_address import ADDRESS_DEFAULT, RunningCluster, record_paths
from raftlog.clients.connection.known_brokers import Address
from raftlog.ops.local.files.node_files import (
    config_of,
    first_cluster_id,
    listeners_of,
    read_properties,
)

# A listener with one of these hosts accepts connections to the default address.
HOSTS: Final = (ADDRESS_DEFAULT[0], "localhost", "0.0.0.0", "")


@contextmanager
def recorded(directory: Path, addresses: Mapping[int, Address]) -> Iterator[None]:
    """Keep the record, if one of several nodes has the default address. Raises ClientError."""
    configs = {number: config_of(directory, number) for number in addresses}
    others = tuple(addresses[each] for each in addresses if not _is_default(configs[each]))
    cluster_id = first_cluster_id(map(read_properties, configs.values()))
    with ExitStack() as held:
        if cluster_id is not None and 0 < len(others) < len(addresses):
            for path in record_paths(directory):
                with suppress(OSError):  # A service may have no home that it can write to.
                    held.enter_context(_holding(path, RunningCluster(cluster_id, others)))
        yield


def _is_default(config: Path) -> bool:
    _, host, port = listeners_of(config)[0]
    return host in HOSTS and port == ADDRESS_DEFAULT[1]


@contextmanager
def _holding(path: Path, cluster: RunningCluster) -> Iterator[None]:
    path.parent.mkdir(parents=True, exist_ok=True)
    # Append mode keeps the record of an `up` in another network namespace, which has the lock.
    with open(path, "a", encoding="ascii") as file:
        if not take_lock(file.fileno()):
            yield
            return
        file.truncate(0)
        file.write(cluster.as_text())
        file.flush()
        record = FileIdentity(path, file.fileno())
        yield
        is_own = record.is_in_place()  # Otherwise it may be the record of another cluster.
    if is_own:
        with suppress(OSError):
            path.unlink()
