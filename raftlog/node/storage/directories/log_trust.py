"""Remembers how far the logs of a node can be trusted in an election.

The state is kept in the inventory of each log directory, so it survives a restart.

Invariant: a lost log is recorded as untrusted on disk before it may be created again. Otherwise,
after a crash, the new empty log would look like a complete replica.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Container, Iterable, Sequence

from raftlog.base.environment import Environment
from raftlog.base.errors import StorageError
from raftlog.base.ids import NO_BROKER_EPOCH, NO_UUID, BrokerEpoch, DirectoryId, TopicPartition
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.side_files import inventory
from raftlog.node.storage.side_files.file_damage import DamagedFile
from raftlog.node.storage.side_files.identity_files import scrub_identity
from raftlog.node.storage.side_files.inventory import Inventory


class LogTrust:
    """The trust in the logs of one node.

    Change `durable`, `untrusted`, `accepted`, `old_copies` and `broker_epoch`, then call `save`.
    `Inventory` explains their meaning, and stores `untrusted` as `doubtful`.
    """

    def __init__(self, environment: Environment, directories: Sequence[LogDirectory]) -> None:
        # A random id of this process.
        self.incarnation_id = uuid.UUID(int=environment.random.getrandbits(128), version=4)
        self.broker_epoch: BrokerEpoch = NO_BROKER_EPOCH
        self.durable: set[TopicPartition] = set()
        self.untrusted: set[TopicPartition] = set()
        self.accepted: set[TopicPartition] = set()
        # Directories that have recorded a registration which the metadata does not show.
        self.ahead: set[LogDirectory] = set()
        # Stale clones: directories that lack a registration which the metadata shows for them.
        self.old_copies: set[LogDirectory] = set()
        self._is_new = False
        self._accepting_now: set[TopicPartition] = set()
        self._files = environment.files
        self._directories = directories
        self._found: dict[LogDirectory, Inventory] = {}  # The inventories at startup.
        self._saving = asyncio.Lock()

    @property
    def _online(self) -> list[LogDirectory]:
        return [directory for directory in self._directories if directory.failure is None]

    def begin(self, *, is_new: bool) -> None:
        """Read the state from the inventories, once the directories are open.

        `is_new` is True if no node has run with any of them.
        """
        self._found = {directory: directory.inventory or Inventory() for directory in self._online}
        self._is_new = is_new or any(found.is_new for found in self._found.values())
        for directory, found in self._found.items():
            untrusted = set(directory.findings.untrusted_logs)
            self.durable |= (_names(found.durable) & directory.logs.keys()) - untrusted
            self.untrusted |= _names(found.doubtful) | untrusted
            self.accepted |= _names(found.accepted)
            if found.is_old_copy:
                self.old_copies.add(directory)

        # A blocked replica, whose name a former log still has, is also listed as accepted. It may
        # have got its log while one directory was offline. So a trusted log stays accepted only if
        # all inventories list it.
        for directory in self._online:
            if directory.inventory is not None:
                self.accepted &= self.untrusted | _names(directory.inventory.accepted)

    def note_registration(
        self,
        *,
        broker_epoch: BrokerEpoch,
        incarnation_id: uuid.UUID,
        directories: Container[DirectoryId],
    ) -> bool:
        """Compare the inventories with an earlier registration that named these directories.

        Return True if that reveals a stale clone: a directory that has no sign of the registration.
        """
        before = len(self.old_copies)
        self.ahead = {
            directory
            for directory, found in self._found.items()
            if found.is_ahead_of(broker_epoch, incarnation_id.hex)
        }
        self.old_copies |= {
            directory
            for directory, found in self._found.items()
            if directory.id in directories
            and not found.has_seen(broker_epoch=broker_epoch, incarnation=incarnation_id.hex)
        }
        return len(self.old_copies) > before

    def is_accepted(self) -> bool:
        """True if the operator lets this node create again the logs that it has lost."""
        return self._is_new or bool(self._accepting())

    def _accepting(self) -> list[LogDirectory]:
        """Return the directories in which the operator has put the acceptance file."""
        found = []
        for directory in self._online:
            try:
                if inventory.is_accepted(self._files, directory.path):
                    found.append(directory)
            except StorageError as error:
                directory.fail(error)
        return found

    async def accept(self, names: Iterable[TopicPartition]) -> None:
        """Allow these lost logs to be created again, and use up the operator's acceptance."""
        accepted = set(names)
        self._is_new = False
        self.untrusted |= accepted
        self.durable -= accepted
        self._accepting_now |= accepted
        # The logs must be untrusted on disk before `accepted` allows their creation.
        await self.save()
        self.accepted |= accepted
        self._accepting_now -= accepted

        # The acceptance files are removed last, so that a crash does not lose the acceptance.
        for directory in self._accepting():
            try:
                self._files.remove(f"{directory.path}/{inventory.ACCEPTANCE}")
                await self._files.sync_directory_later(directory.path)
            except StorageError as error:
                directory.fail(error)

    async def save(self) -> None:
        """Write the inventories that have changed. A directory where that fails goes offline."""
        async with self._saving:
            for directory in self._online:
                try:
                    await directory.write_inventory(self.inventory_of(directory))
                except StorageError as error:
                    directory.fail(error)

    async def scrub(self) -> list[DamagedFile]:
        """Read the inventory and meta.properties of each directory again, and repair them."""
        found = []
        async with self._saving:
            for directory in self._online:
                try:
                    async with directory.inventory_lock:
                        if directory.inventory is not None:
                            found += await scrub_identity(
                                self._files, directory.path, directory.inventory
                            )
                except StorageError as error:
                    found.append(DamagedFile(directory.path, str(error)))
        return found

    def inventory_of(self, directory: LogDirectory) -> Inventory:
        """Return the inventory that this directory should have on disk."""
        found = self._found[directory]
        # A directory that could not be read keeps the id that it had before.
        unread = {each.path for each in self._directories if each.id == NO_UUID}
        directories = {known: path for known, path in found.directories.items() if path in unread}
        directories |= {each.id.hex: each.path for each in self._directories if each.id != NO_UUID}

        if self.broker_epoch == NO_BROKER_EPOCH:  # This process has not registered yet.
            broker_epoch = found.broker_epoch
            starts = found.started(self.incarnation_id.hex).starts
        else:
            broker_epoch = self.broker_epoch
            starts = (self.incarnation_id.hex,)
        return Inventory(
            meta_properties=directory.meta_properties,
            directories=directories,
            broker_epoch=broker_epoch,
            starts=starts,
            is_new=self._is_new,
            is_old_copy=directory in self.old_copies,
            durable=tuple(sorted(str(name) for name in self.durable if name in directory.logs)),
            accepted=tuple(sorted(map(str, self.accepted | self._accepting_now))),
            doubtful=tuple(sorted(map(str, self.untrusted))),
        )


def _names(texts: Iterable[str]) -> set[TopicPartition]:
    """Parse names of the form `topic-partition`, and ignore other strings."""
    parts = (text.rpartition("-") for text in texts)
    return {TopicPartition(topic, int(index)) for topic, _, index in parts if index.isdecimal()}
