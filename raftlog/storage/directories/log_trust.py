"""How far the logs of a node can be trusted in an election.

It is kept in the inventories of the log directories.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Container, Iterable, Sequence

from raftlog.environment import Environment
from raftlog.errors import StorageError
from raftlog.ids import NO_BROKER_EPOCH, NO_UUID, BrokerEpoch, DirectoryId, TopicPartition
from raftlog.storage.directories.directory import LogDirectory
from raftlog.storage.side_files import inventory
from raftlog.storage.side_files.file_damage import DamagedFile
from raftlog.storage.side_files.identity_files import scrub_identity
from raftlog.storage.side_files.inventory import Inventory


class LogTrust:
    """Change `durable`, `untrusted`, `accepted`, `old_copies` and `broker_epoch`, then call `save`.

    See `Inventory` for their meaning.
    """

    def __init__(self, environment: Environment, directories: Sequence[LogDirectory]) -> None:
        # It identifies this process.
        self.incarnation_id = uuid.UUID(int=environment.random.getrandbits(128), version=4)
        self.broker_epoch: BrokerEpoch = NO_BROKER_EPOCH
        self.durable: set[TopicPartition] = set()
        self.untrusted: set[TopicPartition] = set()
        self.accepted: set[TopicPartition] = set()
        # They have seen a registration that the metadata does not show.
        self.ahead: set[LogDirectory] = set()
        self.old_copies: set[LogDirectory] = set()
        self._is_new = False
        self._accepting_now: set[TopicPartition] = set()
        self._files = environment.files
        self._directories = directories
        self._found: dict[LogDirectory, Inventory] = {}  # At the start.
        self._saving = asyncio.Lock()

    @property
    def _online(self) -> list[LogDirectory]:
        return [directory for directory in self._directories if directory.failure is None]

    def begin(self, *, is_new: bool) -> None:
        """Take over what the directories say, once they are open.

        `is_new` is True if no node has run with any of them.
        """
        self._found = {directory: directory.inventory or Inventory() for directory in self._online}
        self._is_new = is_new or any(found.is_new for found in self._found.values())
        for directory, found in self._found.items():
            self.durable |= (_names(found.durable) & directory.logs.keys()) - set(
                directory.untrusted_logs
            )
            self.untrusted |= _names(found.doubtful) | set(directory.untrusted_logs)
            self.accepted |= _names(found.accepted)
            self.old_copies |= {directory} if found.is_old_copy else set()
        # A replica that was only blocked may have got its log while one of the directories was
        # offline. The others know that.
        for known in filter(None, (directory.inventory for directory in self._online)):
            self.accepted &= self.untrusted | _names(known.accepted)

    def note_registration(
        self,
        *,
        broker_epoch: BrokerEpoch,
        incarnation_id: uuid.UUID,
        directories: Container[DirectoryId],
    ) -> bool:
        """Note an earlier registration with these directories.

        Return True if one of them shows no sign of it, and so is an old copy.
        """
        before = len(self.old_copies)
        self.ahead = {
            directory
            for directory, found in self._found.items()
            if found.is_ahead_of(broker_epoch, incarnation_id.hex)
        }
        for directory, found in self._found.items():
            if directory.id in directories and not found.has_seen(
                broker_epoch=broker_epoch, incarnation=incarnation_id.hex
            ):
                self.old_copies.add(directory)
        return len(self.old_copies) > before

    def is_accepted(self) -> bool:
        """True if the operator lets this node create again the logs that it has lost."""
        return self._is_new or bool(self._accepting())

    def _accepting(self) -> list[LogDirectory]:
        found = []
        for directory in self._online:
            try:
                found += [directory] if inventory.is_accepted(self._files, directory.path) else []
            except StorageError as error:
                directory.fail(error)
        return found

    async def accept(self, names: Iterable[TopicPartition]) -> None:
        """Use up the acceptance for these lost logs.

        They are doubtful on disk before they may be created.
        """
        accepted = set(names)
        self._is_new = False
        self.untrusted |= accepted
        self.durable -= accepted
        self._accepting_now |= accepted
        await self.save()
        self.accepted |= accepted
        self._accepting_now -= accepted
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
                    if directory.inventory is not None:
                        found += await scrub_identity(
                            self._files, directory.path, directory.inventory
                        )
                except StorageError as error:
                    found.append(DamagedFile(directory.path, str(error)))
        return found

    def inventory_of(self, directory: LogDirectory) -> Inventory:
        found = self._found[directory]
        unread = {each.path for each in self._directories if each.id == NO_UUID}
        directories = {known: path for known, path in found.directories.items() if path in unread}
        directories |= {each.id.hex: each.path for each in self._directories if each.id != NO_UUID}
        is_registered = self.broker_epoch != NO_BROKER_EPOCH
        return Inventory(
            meta_properties=directory.meta_properties,
            directories=directories,
            broker_epoch=self.broker_epoch if is_registered else found.broker_epoch,
            starts=(self.incarnation_id.hex,)
            if is_registered
            else found.started(self.incarnation_id.hex).starts,
            is_new=self._is_new,
            is_old_copy=directory in self.old_copies,
            durable=tuple(sorted(str(name) for name in self.durable if name in directory.logs)),
            accepted=tuple(sorted(map(str, self.accepted | self._accepting_now))),
            doubtful=tuple(sorted(map(str, self.untrusted))),
        )


def _names(texts: Iterable[str]) -> set[TopicPartition]:
    return {
        TopicPartition(topic, int(index))
        for topic, _, index in (text.rpartition("-") for text in texts)
        if index.isdecimal()
    }
