"""Detects and replaces nodes of `raftlog up` that have lost their settings or their data.

A lost node is prepared again only on request, because its disk may just not be mounted. A voter
without data is prepared again only if a majority of the voters still has its data. Otherwise the
empty voters could elect a leader that lacks committed metadata. All checks come before the first
node is prepared.

A node that has lost only some of its log directories detects that by itself.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.errors import StorageError
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, InvalidArgument, file_error
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files.identity_files import heal_identity
from raftlog.ops.local.files.node_files import (
    DATA_DIRECTORY,
    FOLDER,
    META_PROPERTIES,
    Listener,
    config_of,
    directories_of,
    found_cluster_id,
    log_directories,
    node_numbers,
    prepare_data_directory,
    prepared_nodes,
    read_properties,
    voters_of,
)
from raftlog.ops.local.security.protection import Protection

from .added_nodes import write_nodes
from .last_start import read_last_start, was_started

ACCEPTED_FILE: Final = "raftlog-accept"  # `raftlog disk accept` writes it into a log directory.


def check_not_all_vanished(directory: Path) -> None:
    """Raise ClientError if a directory without nodes had a cluster before."""
    if read_last_start(directory) is not None:
        raise _nothing_left(
            directory, f"{config_of(directory, 1)} and the settings of all other nodes are missing"
        )


def recover_nodes(
    directory: Path,
    found: Sequence[int],
    *,
    count: int,
    replaced: Collection[int],
    protection: Protection | None,
) -> list[int]:
    """Prepare the lost nodes among `replaced` again, and return the ids of all nodes.

    `found` are the nodes that have their settings. `count` is the number of nodes that the user
    asks for. Raises ClientError if a lost node is not in `replaced`, or can't be replaced safely.
    """
    log_dirs = {
        number: log_directories(read_properties(config_of(directory, number))) for number in found
    }
    _repair_identities(log_dirs)

    # An empty node has its settings, but no data. A node that is gone has no settings.
    empty = [node for node in found if log_dirs[node] and not any(_cluster_ids(log_dirs[node]))]
    all_log_dirs = [place for places in log_dirs.values() for place in places]
    gone = _gone(directory, found, all_log_dirs, count=count)
    missing_files = {number: log_dirs[number][0] / META_PROPERTIES for number in empty}
    missing_files |= {number: config_of(directory, number) for number in gone}
    if unknown := set(replaced) - {*found, *gone}:
        raise InvalidArgument(
            f"--replace {min(unknown)}: the cluster in {directory} has no lost node with this id"
        )
    cluster_id = _common_cluster_id(directory, log_dirs)
    # `raftlog disk accept` has the same effect as --replace.
    accepted = [number for number in empty if _are_accepted(log_dirs[number])]
    if not missing_files:
        return list(found)

    unconfirmed = missing_files.keys() - {*replaced, *accepted}
    first = min(unconfirmed or missing_files)
    loss = "data" if first in empty else "files"
    problem = f"{missing_files[first]} is missing, so node {first} has lost its {loss}"
    if cluster_id is None:
        if url := _archive_url(directory, found):
            raise _only_archive_left(directory, f"{problem}, and no other node has data", url)
        raise _nothing_left(directory, f"{problem}, and no other node has data")
    voters, controllers = _quorum(directory, found)
    # A voter that has lost only its settings, and still has its data, does not count as lost.
    lost_voters = [
        number
        for number in voters & missing_files.keys()
        if number in empty
        or not found_cluster_id(config_of(directory, number).parent / DATA_DIRECTORY)
    ]
    has_majority = 2 * (len(voters) - len(lost_voters)) > len(voters)
    if lost_voters and not has_majority:
        raise _quorum_lost(directory, problem)
    if unconfirmed:
        raise _replace_needed(directory, problem, sorted(missing_files))

    for number in empty:
        for place in log_dirs[number]:
            prepare_data_directory(place, cluster_id=cluster_id, node_id=number)
    former = read_last_start(directory)
    write_nodes(directory, found, gone, protection, controllers=controllers, former=former)
    return sorted({*found, *gone})


class GoneNodes(NamedTuple):
    """The nodes that a cluster needs, but whose settings are missing."""

    numbers: Sequence[int] = ()
    controllers: Sequence[int] = ()  # The controllers among `numbers`.


def gone_nodes(directory: Path) -> GoneNodes:
    """Return the nodes that are gone from the directory of `raftlog up`. Nothing is changed.

    Any other directory has none: its nodes may belong to a cluster on several machines. Raises
    ClientError, StorageError.
    """
    found = prepared_nodes(directory)
    if not found or not was_started(directory):
        return GoneNodes()
    settings = [read_properties(config_of(directory, number)) for number in found]
    places = [place for each in settings for place in log_directories(each)]
    gone = _gone(directory, found, places, count=len(found))
    if not gone:
        return GoneNodes()
    _, controllers = _quorum(directory, found)
    return GoneNodes(gone, [number for number in gone if number in controllers])


def replace_command(directory: Path, lost: Sequence[int]) -> str:
    """Return the command that prepares the lost nodes again, and starts the cluster."""
    options = [word for number in lost for word in ("--replace", str(number))]
    return shell_command("raftlog", "up", "--dir", directory, *options)


def _repair_identities(log_dirs: Mapping[int, Sequence[Path]]) -> None:
    """Repair `meta.properties` where possible, so that its node does not seem to be empty."""
    for number, places in log_dirs.items():
        for place in places:
            with contextlib.suppress(StorageError):  # The node reports the error when it starts.
                heal_identity(OsFiles(), str(place), node_id=number)


def _common_cluster_id(directory: Path, log_dirs: Mapping[int, Sequence[Path]]) -> str | None:
    """Return the cluster id in the log directories, or None. Raises ClientError if they differ."""
    ids = {found for places in log_dirs.values() for found in _cluster_ids(places) if found}
    if len(ids) > 1:
        raise ClientError(
            f"wrong cluster id: the nodes in {directory} belong to different clusters: "
            f"{', '.join(sorted(ids))}"
        )
    return ids.pop() if ids else None


def _are_accepted(log_dirs: Sequence[Path]) -> bool:
    return all((place / ACCEPTED_FILE).exists() for place in log_dirs)


def _quorum_lost(directory: Path, problem: str) -> ClientError:
    recover = shell_command("raftlog", "quorum", "recover", directory)
    manual = shell_command("raftlog", "docs", "lost-quorum")
    return ClientError(
        f"{problem}, and no majority of the controllers has data. Put it back. If it is lost, "
        f"run `{recover}`: see `{manual}`"
    )


def _replace_needed(directory: Path, problem: str, lost: Sequence[int]) -> ClientError:
    command = replace_command(directory, lost)
    return ClientError(
        f"{problem}. Put it back, or mount its disk. If it is lost, "
        f"`{command}` copies what the other nodes have"
    )


def _quorum(directory: Path, found: Sequence[int]) -> tuple[set[int], dict[int, str]]:
    """Return the voters, and the addresses of the controllers that are or will become voters.

    The metadata log overrides the settings.
    """
    from raftlog.ops.datadir.recovery import stored_quorum

    settings = [read_properties(config_of(directory, number)) for number in found]
    stored = stored_quorum(
        [
            str(place)
            for each in settings
            for place in directories_of(each)
            if os.access(place, os.R_OK | os.X_OK)
        ]
    )
    if stored is None:
        return set(voters_of(settings[0])), voters_of(settings[0])
    return set(stored.voters), {
        number: Listener("", each.host, each.port).address
        for number, each in stored.controllers.items()
    }


def _nothing_left(directory: Path, problem: str) -> ClientError:
    return ClientError(
        f"{problem}. Put the files back, or mount their disk. For a new, empty cluster, "
        f"delete {directory} or choose another --dir"
    )


def _only_archive_left(directory: Path, problem: str, url: str) -> ClientError:
    """Advise a restore, and to keep the directory: the archive does not have its secret keys."""
    security = directory / FOLDER
    options = ["--security", str(security)] if security.is_dir() else []
    restore = shell_command("raftlog", "restore", url, "--dir", "NEW", *options)
    return ClientError(
        f"{problem}. Put the files back, or mount their disk. If they are lost, keep {directory}, "
        f"and bring the cluster back with `{restore}`"
    )


def _archive_url(directory: Path, found: Sequence[int]) -> str | None:
    settings = (read_properties(config_of(directory, number)) for number in found)
    return next(filter(None, (each.get("archive.url") for each in settings)), None)


def _cluster_ids(places: Sequence[Path]) -> list[str | None]:
    """Return the cluster id in each log directory of a node.

    If the node has several, an unreadable one is skipped, because the node starts without it.
    """
    found = []
    for place in places:
        try:
            found.append(found_cluster_id(place))
        except ClientError:
            if len(places) == 1:
                raise
    return found


def _gone(
    directory: Path, found: Sequence[int], places: Sequence[Path], *, count: int
) -> list[int]:
    """Return the nodes that have no settings, but that the cluster still needs.

    The cluster needs its controllers, and the brokers that host replicas. Others may be deleted.
    """
    last = read_last_start(directory)
    if last is None:
        static_voters = voters_of(read_properties(config_of(directory, found[0])))
        expected = {*static_voters, *range(1, max(found))}
    else:
        expected = set(last.nodes)
    # A node that --nodes would add must not silently take the id of a lost one.
    next_id = max(found) + 1
    to_add = range(next_id, next_id + count - len(found))
    suspects = {*expected, *node_numbers(directory), *to_add} - set(found)
    if not suspects:
        return []
    from raftlog.ops.datadir.stored import read_metadata

    try:
        images = [read_metadata(place).image for place in places]
    except OSError as error:
        raise file_error(error.filename or directory, error) from None
    image = max(images, key=lambda image: image.offset, default=None)
    if image is None or not image.brokers:
        return sorted(suspects & expected)
    needed: set[int] = set()
    for topic in image.topics.values():
        for partition in topic.partitions.values():
            needed.update(partition.replicas)
    _, controllers = _quorum(directory, found)
    needed |= controllers.keys() & image.brokers.keys()
    return sorted(suspects & needed)
