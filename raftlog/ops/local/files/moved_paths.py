"""Corrects the absolute paths in a cluster's or node's files after a move or a copy.

Settings and client files name the directory by its absolute path, so that they work from any
working directory. The first line of `prometheus.yml` records the previous path. Every start of
`raftlog up` and `raftlog quorum init` writes that file.

A clone must never write to the log directories of its original. The steps are:

1. Refuse a clone that would still share a log directory with its original.
2. Replace the previous path in the files of nodes and clients.
3. Replace it in `prometheus.yml` last, so that an interrupted correction is repeated.
"""

from __future__ import annotations

import os
import re
import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from raftlog.base.text import properties
from raftlog.base.text.decoding import NotText
from raftlog.base.text.lists import OF_PATHS, join_list, split_paths
from raftlog.clients.connection.errors import ClientError, file_error
from raftlog.clients.connection.files import replace_file
from raftlog.ops.local.monitoring.prometheus import CONFIG_FILE as PROMETHEUS_FILE
from raftlog.ops.local.monitoring.prometheus import written_as

from .node_files import (
    AUTHORITY_FILE,
    CERTIFICATE_FILE,
    CONFIG_FILE,
    DATA_DIRECTORY,
    FOLDER,
    META_PROPERTIES,
    check_path,
    directories_of,
    edit_properties,
    log_directories,
    read_properties,
    why_unreadable,
)

CLIENT_FILES: Final = ("*.properties", "*.conf")


def correct_paths(directory: Path, *, warn: Callable[[str], object] = warnings.warn) -> None:
    """Replace the previous path of a cluster or node by its current one. Raises ClientError."""
    check_path(directory)
    nodes = _configs_in(directory)
    # The other brokers of a machine start without one whose file can't be read.
    if directory / CONFIG_FILE in nodes:
        nodes[1:] = [path for path in nodes[1:] if why_unreadable(path) is None]
    clients = [path for pattern in CLIENT_FILES for path in (directory / FOLDER).glob(pattern)]
    if (before := _other_place_before(directory)) is not None:
        _check_shares_no_data(directory, before)
        for path in (*nodes, *clients):
            _replace(path, {str(before): str(directory)})
        for path in prometheus_files(directory):
            if written_as(path) is not None:
                text = path.read_text(encoding="utf-8").replace(str(before), str(directory), 1)
                replace_file(path, text, keeps_access=True)
    for path in nodes:
        _replace(path, _left_behind(path.parent, read_properties(path), directory, warn))


def correct_paths_of_node(config: Path, *, warn: Callable[[str], object] = warnings.warn) -> None:
    """Correct the paths of the node with this file, or of its whole cluster.

    Raises ClientError.
    """
    if (directory := prepared_directory(config)) is not None:
        correct_paths(directory, warn=warn)


def corrected_settings(config: Path) -> dict[str, str]:
    """Return the settings that a node will have after `correct_paths_of_node`, and change no file.

    Raises ClientError.
    """
    settings = read_properties(config)
    directory = prepared_directory(config)
    if directory is None or config.absolute() not in _configs_in(directory):
        return settings
    if (before := _other_place_before(directory)) is not None:
        _check_shares_no_data(directory, before)
        settings |= _changes(settings, {str(before): str(directory)})
    stale = _left_behind(config.absolute().parent, settings, directory, warn=lambda _: None)
    return settings | _changes(settings, stale)


def prepared_directory(config: Path) -> Path | None:
    """Return the directory in which a command has prepared this node or its cluster, or None.

    It is the directory of the .properties file, or the one above it.
    """
    home = config.absolute().parent
    return next((place for place in (home, home.parent) if _place_before(place) is not None), None)


def prometheus_files(directory: Path) -> tuple[Path, ...]:
    """Return the possible paths of `prometheus.yml`. With --secure, it is among the secrets."""
    return directory / PROMETHEUS_FILE, directory / FOLDER / PROMETHEUS_FILE


def _configs_in(directory: Path) -> list[Path]:
    return [
        path
        for path in (directory / CONFIG_FILE, *sorted(directory.glob(f"node-*/{CONFIG_FILE}")))
        if os.path.exists(path)
    ]


def _check_shares_no_data(copy: Path, original: Path) -> None:
    """Raise ClientError if a clone would use a log directory of its original.

    That happens if the log directory is outside the original, or behind a symbolic link. After a
    move there is no original, so the check passes.
    """
    used = {
        os.path.realpath(place)
        for path in _configs_in(original)
        for place in directories_of(read_properties(path))
    }
    for path in _configs_in(copy):
        for place in directories_of(read_properties(path)):
            own = copy / place.relative_to(original) if place.is_relative_to(original) else place
            if (real := os.path.realpath(own)) in used:
                raise ClientError(
                    f"{copy} is a copy of {original}, and both have the log directory {real}: "
                    "the copy would change the records of the original. "
                    f"Copy that directory too, and write the new path into {path}. "
                    f"If the copy replaces the original, rename or delete {original}"
                )


def _place_before(directory: Path) -> Path | None:
    """The path that the directory had at the last start. None if there was none."""
    for path in prometheus_files(directory):
        written = written_as(path)
        if written is not None:
            depth = len(path.relative_to(directory).parts)
            return written.parents[depth - 1]
    return None


def _other_place_before(directory: Path) -> Path | None:
    """Return the previous path if the directory was moved or copied since the last start."""
    before = _place_before(directory)
    if before is None or before == directory or _is_same(before, directory):
        return None
    return before


def _left_behind(
    home: Path, settings: Mapping[str, str], directory: Path, warn: Callable[[str], object]
) -> dict[str, str]:
    """Map the paths of a clone that still point to its original to the clone's own paths.

    Earlier versions started a clone without correcting them.
    """
    found = {}
    named = log_directories(settings)
    data = named[0] if len(named) == 1 else Path()
    own = home / DATA_DIRECTORY
    is_of_original = False
    if data.name == DATA_DIRECTORY:
        is_of_original = log_directories(read_properties(data.parent / CONFIG_FILE)) == [data]
    if is_of_original and (own / META_PROPERTIES).exists() and not _is_same(data, own):
        found[str(data)] = str(own)
        warn(
            f"{home} was copied from {data.parent} and used the data there; "
            "from now on it uses its own"
        )
    for name, own in (
        ("ssl.keystore.location", home / CERTIFICATE_FILE),
        ("ssl.truststore.location", directory / FOLDER / AUTHORITY_FILE),
    ):
        file = settings.get(name, "")
        if Path(file).name == own.name and own.exists() and not os.path.exists(file):
            found[file] = str(own)
    return found


def _replace(path: Path, places: Mapping[str, str]) -> None:
    """Replace paths, and the beginnings of paths, in the values of a .properties or .conf file.

    Comments stay.
    """
    try:
        settings = properties.read_properties(path)
    except FileNotFoundError, NotText:
        return
    except ValueError:  # The file is the user's, for example one for JAAS.
        text = properties.read_text(path)
        edited = re.sub(r"(?m)^(?!\s*[#!]).*\S", lambda line: _replaced(line[0], places), text)
        if edited != text:
            replace_file(path, edited, keeps_access=True)
        return
    except OSError as error:
        raise file_error(path, error) from None
    if changes := _changes(settings, places):
        edit_properties(path, changes)


def _changes(settings: Mapping[str, str], places: Mapping[str, str]) -> dict[str, str]:
    changes = {}
    for name, value in settings.items():
        before = split_paths(value) if name in OF_PATHS else [value]
        after = [_replaced(text, places) for text in before]
        if after != before:
            changes[name] = join_list(after) if name in OF_PATHS else after[0]
    return changes


def _replaced(text: str, places: Mapping[str, str]) -> str:
    """Replace each old path where it is a whole path, or the leading directories of one."""
    for old, new in places.items():
        text = re.sub(
            rf"(?<![^=,\s\"']){re.escape(old)}(?![^/{re.escape(os.sep)};\"'])",
            lambda _: new,  # noqa: B023
            text,
        )
    return text


def _is_same(one: Path, other: Path) -> bool:
    try:
        return os.path.samefile(one, other)
    except OSError:
        return False
