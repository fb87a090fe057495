"""The cluster that `raftlog up` has created in a folder, whether or not it runs.

All such clusters listen at the same default address. So a command that names no cluster may reach
the cluster of another folder.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from raftlog.base.text.addresses import Server
from raftlog.base.text.lists import split_paths
from raftlog.base.text.properties import read_properties
from raftlog.base.text.shell import shell_command

from .errors import ClientError
from .lookups import cluster_id_at
from .wire import WireClient


def stored_cluster_id(directory: Path) -> str | None:
    """Return the id in the data of the nodes. None if there is none that this user may read."""
    for data in _log_directories(directory):
        with suppress(OSError, ValueError, KeyError):
            return read_properties(data / "meta.properties")["cluster.id"]
    return None


def _log_directories(directory: Path) -> Iterator[Path]:
    with suppress(OSError):
        for node in sorted(directory.glob("node-*")):
            yield node / "data"  # First, because the settings of a moved folder have old paths.
            with suppress(OSError, ValueError, KeyError):
                settings = read_properties(node / "server.properties")
                yield from map(Path, split_paths(settings["log.dirs"]))


def check_cluster(client: WireClient, directory: Path) -> None:
    """Raise ClientError if the directory has a cluster, and the server belongs to another one."""
    if (own_id := stored_cluster_id(directory)) is None:
        return
    found_id = cluster_id_at(client)
    if found_id and found_id != own_id:
        address = Server(*client.server)
        status = shell_command("raftlog", "status", "--dir", directory)
        raise ClientError(
            f"the cluster at {address} has the id {found_id}, but the cluster of this folder, in "
            f"{directory}, has the id {own_id}. To use the cluster at {address}, name it: "
            f"-b {address}. To use this folder's cluster, run `{status}`, which shows its "
            "address or how to start it"
        )
