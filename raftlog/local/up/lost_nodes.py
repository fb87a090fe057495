"""Nodes of `raftlog up` whose directory or data is gone.

They are prepared again only on request: a disk may just not be mounted.

A node that has lost only some of its log directories notices that by itself.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from raftlog.client.errors import ClientError, InvalidArgument, file_error
from raftlog.errors import StorageError
from raftlog.local.files.node_files import (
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
    read_properties,
    voters_of,
)
from raftlog.local.security.protection import Protection
from raftlog.storage.disk.files import OsFiles
from raftlog.storage.side_files.identity_files import heal_identity
from raftlog.text.shell import shell_command

from .added_nodes import write_nodes
from .last_start import read_last_start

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
    """Prepare the vanished nodes among `replaced` again, and return all nodes.

    Raises ClientError if another one has vanished.

    `found` are the nodes that have their settings, and `count` is the number of nodes that the
    cluster is to have.
    """
    places = {
        number: log_directories(read_properties(config_of(directory, number))) for number in found
    }
    for number, each in places.items():
        for place in each:
            with contextlib.suppress(StorageError):  # The node reports it.
                heal_identity(OsFiles(), str(place), node_id=number)
    empty = [number for number in found if places[number] and not any(_cluster_ids(places[number]))]
    gone = _gone(
        directory, found, [place for each in places.values() for place in each], count=count
    )
    missing = {number: places[number][0] / META_PROPERTIES for number in empty} | {
        number: config_of(directory, number) for number in gone
    }
    if unknown := set(replaced) - {*found, *gone}:
        raise InvalidArgument(
            f"--replace {min(unknown)}: the cluster in {directory} lacks no such node"
        )
    cluster_ids = {
        cluster_id for each in places.values() for cluster_id in _cluster_ids(each) if cluster_id
    }
    if len(cluster_ids) > 1:
        raise ClientError(
            f"wrong cluster id: the nodes in {directory} belong to different clusters: "
            f"{', '.join(sorted(cluster_ids))}"
        )
    replaced = {
        *replaced,
        *(
            number
            for number in empty
            if all((place / ACCEPTED_FILE).exists() for place in places[number])
        ),
    }
    if not missing:
        return list(found)
    first = min(missing.keys() - set(replaced) or missing)
    problem = (
        f"{missing[first]} is missing, so node {first} has lost its "
        f"{'data' if first in empty else 'files'}"
    )
    if not cluster_ids:
        if url := _archive_url(directory, found):
            raise _only_archive_left(directory, f"{problem}, and no other node has data", url)
        raise _nothing_left(directory, f"{problem}, and no other node has data")
    voters, controllers = _quorum(directory, found)
    lost = [
        number
        for number in voters & missing.keys()
        if number in empty
        or not found_cluster_id(config_of(directory, number).parent / DATA_DIRECTORY)
    ]
    if lost and 2 * (len(voters) - len(lost)) <= len(voters):
        recover, manual = (
            shell_command("raftlog", "quorum", "recover", directory),
            shell_command("raftlog", "docs", "recovery"),
        )
        raise ClientError(
            f"{problem}, and no majority of the controllers has data. Put it back. If it is lost, "
            f"run `{recover}`: see 'A lost quorum' in `{manual}`"
        )
    if missing.keys() - set(replaced):
        command = shell_command(
            "raftlog",
            "up",
            "--dir",
            directory,
            *(word for number in sorted(missing) for word in ("--replace", number)),
        )
        raise ClientError(
            f"{problem}. Put it back, or mount its disk. If it is lost, "
            f"`{command}` copies what the other nodes have"
        )
    cluster_id = cluster_ids.pop()
    for number in empty:
        for place in places[number]:
            prepare_data_directory(place, cluster_id=cluster_id, node_id=number)
    write_nodes(directory, found, gone, protection, controllers=controllers)
    return sorted({*found, *gone})


def _quorum(directory: Path, found: Sequence[int]) -> tuple[set[int], dict[int, str]]:
    """The voters, and the addresses of all controllers that have or await a vote.

    The metadata log overrides the settings.
    """
    from raftlog.datadir.recovery import stored_quorum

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
    """The archive has no keys, so the directory may have their only copy."""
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
    """The cluster id in each log directory.

    One of several that can't be read is left out: its node starts without it.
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
    """The nodes without settings that the cluster still needs.

    A broker without replicas may be deleted.
    """
    last = read_last_start(directory)
    expected = (
        {*voters_of(read_properties(config_of(directory, found[0]))), *range(1, max(found))}
        if last is None
        else set(last.nodes)
    )
    suspects = {
        *expected,
        *node_numbers(directory),
        *range(max(found) + 1, max(found) + 1 + count - len(found)),
    } - set(found)
    if not suspects:
        return []
    from raftlog.datadir.stored import read_metadata

    try:
        images = [read_metadata(place).image for place in places]
    except OSError as error:
        raise file_error(error.filename or directory, error) from None
    image = max(images, key=lambda image: image.offset, default=None)
    if image is None or not image.brokers:
        return sorted(suspects & expected)
    hosts = {
        node
        for topic in image.topics.values()
        for partition in topic.partitions.values()
        for node in partition.replicas
    }
    return sorted(suspects & (hosts | (_quorum(directory, found)[1].keys() & image.brokers.keys())))
