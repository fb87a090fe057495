"""The files that a node needs before its first start: its settings and `meta.properties`.

A data directory belongs to one node of one cluster. An existing identity in `meta.properties` is
never overwritten here, and a directory that has logs never gets a new one.

Source: KIP-631 (meta.properties version 1), KIP-858 (directory.id).
"""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.ids import REPLICATION_MAX, new_kafka_id
from raftlog.base.text import properties
from raftlog.base.text.lists import join_list, split_paths
from raftlog.clients.connection.errors import ClientError, file_error, file_errors
from raftlog.clients.connection.files import replace_file

META_PROPERTIES: Final = "meta.properties"
CONFIG_FILE: Final = "server.properties"
LOG_FILE: Final = "node.log"  # Beside it, for a node of `raftlog up`.
DATA_DIRECTORY: Final = "data"
FOLDER: Final = "security"  # Has the secrets of a cluster that was created with --secure.
AUTHORITY_FILE: Final = "ca.pem"  # In that folder.
CERTIFICATE_FILE: Final = "node.pem"  # In the directory of the node.
ALL_ADDRESSES: Final = ("0.0.0.0", "::")
LOCAL_HOSTS: Final = ("localhost", "127.0.0.1")  # Each node's certificate is valid for these, too.
CONTROLLER: Final = "CONTROLLER"
# The names that the commands give to the listener for clients.
CLIENT_LISTENERS: Final = ("PLAINTEXT", "SASL_SSL")
# The settings that another node must not copy.
OF_ONE_NODE: Final = frozenset(
    {
        "node.id",
        "broker.id",
        "broker.machine",
        "process.roles",
        "listeners",
        "advertised.listeners",
        "metrics.listener",
        "log.dir",
        "log.dirs",
        "metadata.log.dir",
        "cordoned.log.dirs",
    }
)


class Listener(NamedTuple):
    name: str
    host: str
    port: int

    @property
    def address(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def __str__(self) -> str:
        return f"{self.name}://{self.address}"


def check_cluster_id(text: str) -> str:
    """Return the id. Raises ClientError unless it is 22 characters of URL-safe base64."""
    try:
        if (
            len(text) == 22
            and len(base64.b64decode(text + "==", altchars=b"-_", validate=True)) == 16
        ):
            return text
    except ValueError:
        pass
    raise ClientError(
        f"cluster id {text!r} is not 22 characters of URL-safe base64: it has {len(text)}, and "
        "may have only A-Z, a-z, 0-9, - and _. Without --cluster-id, a new id is created"
    )


def check_path(directory: Path) -> None:
    """Raise ClientError if the files of a node or cluster could not name their directory."""
    if re.search(r"[\r\n\ud800-\udfff]", str(directory)):
        raise ClientError(
            f"the path {str(directory)!r} has a line break, or is not UTF-8: "
            "choose another directory"
        )


def read_properties(path: Path) -> dict[str, str]:
    """Return the settings in a .properties file. A missing file has no settings.

    Raises ClientError.
    """
    try:
        return properties.read_properties(path)
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise file_error(path, error) from None
    except ValueError as error:
        raise ClientError(str(error)) from None


def why_unreadable(path: Path) -> str | None:
    """Return why a .properties file can't be read. None if it can, or does not exist."""
    try:
        read_properties(path)
    except ClientError as error:
        return str(error)
    return None


def write_properties(path: Path, pairs: Mapping[str, str], *, heading: str) -> None:
    """Replace the file atomically: after a crash, there is either the old or the new one.

    Raises ClientError.
    """
    comments = "".join(f"# {line}\n" for line in heading.splitlines())
    replace_file(path, comments + properties.format_properties(pairs))


def edit_properties(path: Path, changes: Mapping[str, str | None]) -> None:
    """Change some values in a file, atomically.

    None removes a setting. All other lines stay as they are. Raises ClientError.
    """
    with file_errors(path, ValueError):
        text = properties.read_text(path)
        if properties.is_conf(path, text):
            edited = properties.edit_conf(text, changes)
        else:
            edited = properties.edit_properties(text, changes)
    if edited != text:
        replace_file(path, edited, keeps_access=True)


def config_of(directory: Path, number: int) -> Path:
    """The .properties file of a node in the directory of a cluster."""
    return directory / f"node-{number}" / CONFIG_FILE


def node_numbers(directory: Path) -> list[int]:
    """The ids of the nodes that have a directory in that of a cluster, sorted."""
    names = (path.name.removeprefix("node-") for path in directory.glob("node-*"))
    return sorted(int(name) for name in names if name.isdecimal())


def prepared_nodes(directory: Path) -> list[int]:
    """Return the sorted ids of the nodes that have a .properties file, even an unreadable one."""
    return [
        number
        for number in node_numbers(directory)
        if why_unreadable(config := config_of(directory, number)) or config.exists()
    ]


def client_address(directory: Path, number: int) -> tuple[str, int]:
    """The address of a node for clients, from its configuration. Raises ClientError."""
    path = config_of(directory, number)
    is_advertised = "advertised.listeners" in read_properties(path)
    _, host, port = listeners_of(path, "advertised.listeners" if is_advertised else "listeners")[0]
    return host or "127.0.0.1", port


def listeners_of(path: Path, setting: str = "listeners") -> list[Listener]:
    """The listeners in the file of a node, the one for clients first. Raises ClientError."""
    found = []
    for part in read_properties(path).get(setting, "").split(","):
        name, _, address = part.strip().rpartition("://")
        host, colon, port = address.rpartition(":")
        if not (colon and port.isdecimal()):
            raise ClientError(f"{path}: listener {part!r} is not NAME://host:port")
        found.append(Listener(name, host.strip("[]"), int(port)))
    return sorted(
        found,
        key=lambda listener: (listener.name == CONTROLLER, listener.name not in CLIENT_LISTENERS),
    )


def voters_of(settings: Mapping[str, str]) -> dict[int, str]:
    """The address of each controller that the settings name."""
    parts = (
        part.strip().partition("@")
        for part in settings.get("controller.quorum.voters", "").split(",")
    )
    return {int(number): address for number, _, address in parts if number.isdecimal()}


def log_directories(settings: Mapping[str, str]) -> list[Path]:
    """The log directories that the settings name."""
    paths = split_paths(settings.get("log.dirs", "")) or [settings.get("log.dir", "").strip()]
    return [Path(path) for path in paths if path]


def directories_of(settings: Mapping[str, str]) -> list[Path]:
    """Return the log directories, and the metadata log directory if it is a separate one."""
    own = settings.get("metadata.log.dir", "").strip()
    return [*log_directories(settings), *([Path(own)] if own else [])]


def addresses_of(settings: Mapping[str, str]) -> tuple[str, ...]:
    """The addresses on which a node listens, with that of its metrics."""
    listeners = f"{settings.get('listeners', '')},{settings.get('metrics.listener', '')}".split(",")
    return tuple(listener.strip().rpartition("://")[2] for listener in listeners)


def node_settings(
    *,
    node_id: int,
    voters: str,
    listener: str,
    data: Path,
    more: Mapping[str, str],
    listener_name: str = "PLAINTEXT",
) -> dict[str, str]:
    """Return the settings in which nodes differ, with `more` added.

    A node that is one of the voters is also a controller.
    """
    own = [
        address
        for voter, _, address in (part.strip().partition("@") for part in voters.split(","))
        if voter == str(node_id)
    ]
    return {
        "node.id": str(node_id),
        "process.roles": "broker,controller" if own else "broker",
        "controller.quorum.voters": voters,
        "listeners": f"{listener_name}://{listener}"
        + "".join(f",CONTROLLER://{address}" for address in own),
        "log.dirs": join_list([data]),
        **more,
    }


def metrics_address(settings: Mapping[str, str], host: str) -> str:
    """Return the address at which Prometheus scrapes a node, or "" if it serves no metrics.

    `host` is the advertised host of the node. It replaces a wildcard address.
    """
    metrics_host, _, port = settings.get("metrics.listener", "").rpartition(":")
    if not port:
        return ""
    if metrics_host.strip("[]") in ALL_ADDRESSES:
        return f"{host}:{port}"
    return f"{metrics_host}:{port}"


def cluster_settings(nodes: int) -> dict[str, str]:
    """Return the replication settings that releases up to 0.8.0 wrote for a cluster of this size.

    Files that have exactly these values have chosen nothing, so their replication may grow.
    """
    replicas = min(nodes, REPLICATION_MAX)
    return {
        "default.replication.factor": str(replicas),
        "offsets.topic.replication.factor": str(replicas),
        "min.insync.replicas": str(max(1, replicas - 1)),
    }


def prepare_data_directory(directory: Path, *, cluster_id: str, node_id: int) -> None:
    """Write `meta.properties` if it does not exist.

    Raises ClientError as `check_data_directory` does.
    """
    if check_data_directory(directory, cluster_id=cluster_id, node_id=node_id):
        return
    pairs = {
        "version": "1",
        "cluster.id": cluster_id,
        "node.id": str(node_id),
        "directory.id": new_kafka_id(),
    }
    write_properties(directory / META_PROPERTIES, pairs, heading="")


def check_data_directory(directory: Path, *, cluster_id: str, node_id: int) -> bool:
    """True if the directory is already prepared for this node.

    Raises ClientError in these cases:

    - The directory belongs to another cluster or node.
    - It has logs but no `meta.properties`. With a new directory id, the cluster would ignore them.
    - It is inside another log directory, in a folder that is named like a partition. The node of
      that log directory would set the folder aside.
    """
    path = directory / META_PROPERTIES
    found = read_properties(path)
    if found:
        if found.get("cluster.id") != cluster_id:
            raise ClientError(
                f"wrong cluster id: {directory} belongs to cluster {found.get('cluster.id')}, "
                f"not {cluster_id}"
            )
        if found.get("node.id") != str(node_id):
            raise ClientError(f"{directory} belongs to node {found.get('node.id')}, not {node_id}")
        return True
    real = Path(os.path.realpath(directory))
    for folder in (real, *real.parents):
        if re.fullmatch(r".+-\d+", folder.name) and os.path.exists(folder.parent / META_PROPERTIES):
            raise ClientError(
                f"{directory} is inside the log directory {folder.parent}, "
                "where it would look like a partition: choose another place"
            )
    if any(
        entry.is_dir() and entry.name.rpartition("-")[2].isdigit() for entry in _entries(directory)
    ):
        raise ClientError(
            f"{path} is missing, but {directory} has logs: restore the file, or move the logs away"
        )
    return False


def _entries(directory: Path) -> list[Path]:
    """The entries of a directory, none if it does not exist.

    Raises ClientError if it can't be read.
    """
    try:
        return list(directory.iterdir())
    except FileNotFoundError:
        return []
    except OSError as error:
        raise file_error(directory, error) from None


def found_cluster_id(directory: Path) -> str | None:
    """The cluster id of a data directory, None if it is empty or missing."""
    return read_properties(directory / META_PROPERTIES).get("cluster.id")


def first_cluster_id(nodes: Iterable[Mapping[str, str]]) -> str | None:
    """Return the first cluster id in the log directories that these settings name, or None."""
    for settings in nodes:
        for directory in log_directories(settings):
            if cluster_id := found_cluster_id(directory):
                return cluster_id
    return None


def remembered_cluster_id(config: Path) -> str | None:
    """Return the cluster id of a node that has lost its data, or None.

    The id is taken from the comment at the top of its settings, or from the other nodes of
    `raftlog up` if they agree.
    """
    try:
        written = re.search(
            r"--cluster-id[ =]([\w-]{22})\b", config.read_text(encoding="utf-8", errors="replace")
        )
    except OSError:
        return None
    if written is not None:
        return written.group(1)
    others = (
        config.parent.parent.glob(f"node-*/{DATA_DIRECTORY}")
        if config.parent.name.startswith("node-")
        else ()
    )
    found = set(filter(None, map(found_cluster_id, others)))
    return found.pop() if len(found) == 1 else None
