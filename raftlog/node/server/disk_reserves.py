"""Keeps the reserves of disk space of a node's process filled."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from raftlog.base.errors import StorageError
from raftlog.base.ids import GROUP_METADATA_TOPIC, METADATA_TOPIC
from raftlog.node.quorum.disk.journal import log_names
from raftlog.node.quorum.disk.state_file import STATE_FILE
from raftlog.node.server.node import Node
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.disk.spare_files import SPARE_FILES
from raftlog.node.storage.disk.spare_space import RESERVE, reserve_ahead

RESERVE_INTERVAL_S: Final = 10.0  # How often the reserves are refilled.
# A controller must stop if its log has no room.
METADATA_AHEAD_BYTES: Final = 2 * 1024 * 1024
# For each partition. A consumer can't join its group without a write.
OFFSETS_AHEAD_BYTES: Final = 64 * 1024


async def hold_reserves(node: Node, ready: asyncio.Future[None]) -> None:
    """Refill the reserves until this is cancelled. See node/storage/disk/spare_space.py."""
    settings = node.settings
    of_metadata = [settings.metadata_directory] if settings.is_controller else []
    while True:
        # The reserves do not use the node's guarded files.
        node.check_directories()
        if node.failed.done():
            return
        was_ready = ready.done()
        await asyncio.to_thread(RESERVE.hold, {*node.online_directories(), *of_metadata})
        sizes = {f"{each}/{METADATA_TOPIC}-0": METADATA_AHEAD_BYTES for each in of_metadata}
        for directory in sizes:
            await asyncio.to_thread(SPARE_FILES.hold, f"{directory}/{STATE_FILE}")
        if node.broker is not None:
            replicas = node.broker.replicas
            for partition in replicas.partitions_of(GROUP_METADATA_TOPIC).values():
                # Preallocated space may always be used, so it must not come out of a margin.
                if not replicas.space.is_full_for(partition):
                    sizes[partition.log.directory] = OFFSETS_AHEAD_BYTES
        await asyncio.to_thread(_reserve_in_logs, sizes)
        if was_ready:
            await asyncio.sleep(RESERVE_INTERVAL_S)
        else:  # A new node has no metadata log yet.
            await asyncio.wait([ready], timeout=RESERVE_INTERVAL_S)


def _reserve_in_logs(sizes: Mapping[str, int]) -> None:
    """Give the newest segment in each directory that much space in advance."""
    for directory, size_bytes in sizes.items():
        with suppress(OSError, StorageError):  # The next write reports a broken disk.
            if names := log_names(OsFiles(), directory):
                reserve_ahead(f"{directory}/{names[-1]}", size_bytes)
