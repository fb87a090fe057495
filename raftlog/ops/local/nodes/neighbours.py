"""Finds the other nodes of a cluster that are prepared on this machine.

The cluster does not know a node before its first start, so it could give its id or ports to another
node. The search covers the sibling directories of the new node, and the directories that
`raftlog cluster add` has recorded in a file of the user. That file has only paths. Everything else
is read from the directories, so a deleted node does not count.
"""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.ids import METADATA_TOPIC
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.files import replace_file
from raftlog.clients.connection.profiles import profiles_file
from raftlog.ops.local.files.node_files import (
    CONFIG_FILE,
    addresses_of,
    directories_of,
    found_cluster_id,
    read_properties,
)

FILE: Final = "added-nodes.json"  # Beside the profiles.


class Neighbour(NamedTuple):
    """A node on this machine. `addresses` are those on which it listens."""

    node_id: int
    directory: Path
    addresses: tuple[str, ...]
    has_started: bool


def find_neighbours(directory: Path, cluster_id: str) -> list[Neighbour]:
    """Return the nodes of this cluster, except the one in `directory`.

    Files that can't be read are ignored.
    """
    places = _noted()
    with contextlib.suppress(OSError):
        places += sorted(directory.parent.iterdir())
    found = []
    for place in dict.fromkeys(places):
        is_node = os.path.isfile(place / CONFIG_FILE)
        if is_node and os.path.realpath(place) != os.path.realpath(directory):
            with contextlib.suppress(ClientError, ValueError):
                found.append(_read(place, cluster_id))
    return [node for node in found if node is not None]


def remember_node(directory: Path) -> None:
    """Record the directory of a new node, and forget those that are gone.

    A failure to write the file is ignored.
    """
    places = dict.fromkeys(
        str(place) for place in (*_noted(), directory) if os.path.isfile(place / CONFIG_FILE)
    )
    with contextlib.suppress(ClientError):
        replace_file(profiles_file().with_name(FILE), json.dumps(list(places)) + "\n")


def _noted() -> list[Path]:
    try:
        return [Path(place) for place in json.loads(profiles_file().with_name(FILE).read_bytes())]
    except OSError, ValueError, TypeError, ClientError:
        return []


def _read(place: Path, cluster_id: str) -> Neighbour | None:
    """Return None for a node of another cluster. Raises ClientError, ValueError."""
    settings = read_properties(place / CONFIG_FILE)
    disks = directories_of(settings)
    if cluster_id not in map(found_cluster_id, disks):
        return None
    has_started = any(os.path.exists(disk / f"{METADATA_TOPIC}-0") for disk in disks)
    return Neighbour(int(settings.get("node.id", "")), place, addresses_of(settings), has_started)
