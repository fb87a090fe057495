"""What a voter knows about lost directories is true only once it is on disk."""

from __future__ import annotations

import random
import uuid
from collections.abc import Callable

import pytest

from raftlog.base.errors import StorageError
from raftlog.node.quorum.membership.identity import VoterIdentity
from raftlog.testing.simulation.memory_files import MemoryFiles

OTHER = uuid.UUID(int=3)
LATER = uuid.UUID(int=4)


def opened(files: MemoryFiles) -> VoterIdentity:
    identity = VoterIdentity(files, "/m")
    identity.open(random.Random(1))
    return identity


def full(operation: str, path: str) -> None:
    if operation == "write":
        raise StorageError(f"can't write {path}: No space left on device")


@pytest.mark.parametrize(
    "change",
    [
        lambda identity: identity.lost(),
        lambda identity: identity.admit(3, OTHER, has_lost_log=False),
        lambda identity: identity.admit(2, LATER, has_lost_log=True),
    ],
    ids=["lost", "a new voter", "a voter that lost its log"],
)
def test_a_change_that_could_not_be_written_has_not_happened(
    change: Callable[[VoterIdentity], object],
) -> None:
    files = MemoryFiles()
    identity = opened(files)
    identity.admit(2, OTHER, has_lost_log=False)
    before = (identity.has_lost_log, identity.known(2), identity.known(3))
    files.on_operation = full
    for _ in range(2):  # The next attempt writes again.
        with pytest.raises(StorageError):
            change(identity)
        assert (identity.has_lost_log, identity.known(2), identity.known(3)) == before
    files.on_operation = None
    change(identity)
    after = (identity.has_lost_log, identity.known(2), identity.known(3))
    assert after != before
    restarted = opened(files)
    assert (restarted.has_lost_log, restarted.known(2), restarted.known(3)) == after


def test_returned_only_once_it_is_on_disk() -> None:
    files = MemoryFiles()
    identity = opened(files)
    identity.lost()
    files.on_operation = full
    with pytest.raises(StorageError):
        identity.returned()
    assert identity.has_lost_log
