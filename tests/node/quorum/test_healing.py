"""What a start does with damaged files of the metadata log, and with those of a crash."""

from __future__ import annotations

import copy
import itertools
import json
import random

import pytest

from raftlog.base.errors import StorageError
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.protocol.control_records import encode_leader_change
from raftlog.base.slices import at_once
from raftlog.node.quorum.disk import journal as journal_module
from raftlog.node.quorum.disk.journal import KIND_NO_OP, Journal, propose_command
from raftlog.node.quorum.disk.snapshots import encode_snapshot
from raftlog.node.quorum.membership.identity import VoterIdentity
from raftlog.node.quorum.repair.healing import Healing
from raftlog.node.quorum.repair.kept_files import kept_logs, remove_expired
from raftlog.node.quorum.repair.survey import Survey, survey
from raftlog.node.quorum.states import SnapshotId
from raftlog.node.quorum.voter_set import VoterSet
from raftlog.testing.simulation.memory_files import MemoryFiles

pytestmark = pytest.mark.failover

DIRECTORY = "/d/__cluster_metadata-0"
SEGMENT = f"{DIRECTORY}/{0:020d}.log"
THREE = VoterSet.of([1, 2, 3])


def killed(voters: VoterSet = THREE) -> MemoryFiles:
    """Return the disk of a voter whose process has died.

    Its log has epochs with 4, 1 and 3 entries.
    """
    files = MemoryFiles()
    VoterIdentity(files, DIRECTORY).open(random.Random(1))
    journal = Journal(files, DIRECTORY, node_id=1, voters=voters, wall_ms=lambda: 1)
    at_once(journal.open(None))
    for term, count in ((1, 3), (4, 0), (7, 2)):
        journal.set_term(term, 2)
        journal.sync()
        for command in (KIND_NO_OP, *[propose_command([b"a", b"b"], epoch=term, now_ms=1)] * count):
            journal.add(command, journal.last_index + 1, term)
            journal.sync()
    files.sync_tree(DIRECTORY)
    return files


def surveyed(files: MemoryFiles) -> Survey:
    return at_once(survey(files, DIRECTORY))


def heal(files: MemoryFiles, voters: VoterSet = THREE) -> None:
    healing = Healing(
        files, DIRECTORY, node_id=1, listed=voters, rng=random.Random(2), wall_ms=lambda: 5
    )
    at_once(healing.run(data_directory="/d"))


def flipped(content: bytes, bit: int) -> bytes:
    return (int.from_bytes(content, "little") ^ 1 << bit).to_bytes(len(content), "little")


def add_snapshot(files: MemoryFiles, end_offset: int, epoch: int) -> str:
    path = f"{DIRECTORY}/{SnapshotId(end_offset, epoch)}.checkpoint"
    files.replace(
        path,
        b"".join(
            encode_snapshot(
                [b"s"], epoch=epoch, index=5, last_contained_ms=0, now_ms=0, end_offset=end_offset
            )
        ),
    )
    return path


@pytest.mark.parametrize("step", [7, pytest.param(1, marks=pytest.mark.soak)], ids="step={}".format)
def test_each_flipped_bit_of_a_segment_or_snapshot_is_corrected(step: int) -> None:
    files = killed()
    for path in (SEGMENT, add_snapshot(files, 7, 1)):
        content = files.read(path)
        for bit in range(0, 8 * len(content), step):
            files.replace(path, flipped(content, bit))
            found = surveyed(files)
            assert ([repair.content for repair in found.repairs], found.losses) == (
                [content],
                [],
            ), (path, bit)
        files.replace(path, content)


def test_a_torn_write_is_no_damage_but_a_synced_entry_that_is_cut_is() -> None:
    files = killed()
    content = files.read(SEGMENT)
    files.replace(SEGMENT, content + content[:70])
    assert (surveyed(files).losses, surveyed(files).repairs) == ([], [])
    for size_bytes in (len(content) - 1, *(position for position, _ in iterate_headers(content))):
        files.replace(SEGMENT, content[:size_bytes])
        assert "but had entries up to offset 13" in str(surveyed(files).lost_entries)


def test_the_files_of_an_earlier_release_are_checked_as_far_as_they_allow(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        journal_module,
        "encode_leader_change",
        lambda leader, voters, epoch: encode_leader_change(leader, voters),
    )
    files = killed()
    state = json.loads(files.read(f"{DIRECTORY}/quorum-state"))
    del state["crc32c"]
    files.replace(f"{DIRECTORY}/quorum-state", json.dumps(state).encode())
    content = files.read(SEGMENT)
    positions = [position for position, _ in iterate_headers(content)]
    files.replace(SEGMENT, content[: positions[-1]])
    assert not surveyed(files).losses, (
        "that release has truncated the log, and has left the mark as it was"
    )
    files.replace(SEGMENT, flipped(content, 8 * (positions[1] + 15) + 1))
    assert [repair.content for repair in surveyed(files).repairs] == [content]
    files.replace(SEGMENT, content[: positions[-2]] + bytes(40) + content[positions[-2] + 40 :])
    assert surveyed(files).lost_entries is not None


def test_damage_before_a_snapshot_and_a_snapshot_that_the_log_covers_lose_nothing() -> None:
    files = killed()
    content = files.read(SEGMENT)
    path = add_snapshot(files, 7, 1)
    files.replace(path, files.read(path)[:-10])
    heal(files)
    assert not files.exists(path)
    assert files.read(SEGMENT) == content
    add_snapshot(files, 7, 1)
    files.replace(SEGMENT, bytes(100) + content[100:])
    heal(files)
    found = surveyed(files)
    assert (found.end_offset, found.repairs, found.losses, found.has_lost_log) == (
        13,
        [],
        [],
        False,
    )


def test_a_snapshot_with_the_content_of_an_older_one_is_damaged() -> None:
    files = killed()
    files.replace(add_snapshot(files, 7, 1), files.read(add_snapshot(files, 3, 1)))
    assert [repair.damage.reason for repair in surveyed(files).repairs] == [
        "it has the content of another snapshot"
    ]


@pytest.mark.parametrize(
    ("voters", "is_set_aside"),
    [([1], False), ([1, 2], True), ([1, 2, 3], False)],
    ids=["one-voter", "two-voters", "three-voters"],
)
def test_only_one_of_two_voters_gives_up_its_log_with_its_id(
    voters: list[int], is_set_aside: bool
) -> None:
    files = killed(VoterSet.of(voters))
    files.remove(f"{DIRECTORY}/raftlog-voters.json")
    heal(files, VoterSet.of(voters))
    assert bool(kept_logs(files, DIRECTORY)) == is_set_aside


def test_the_only_voter_keeps_its_files_and_names_the_way_back() -> None:
    alone = VoterSet.of([1])
    files = killed(alone)
    files.replace(SEGMENT, files.read(SEGMENT)[:200])
    names = files.list(DIRECTORY)
    with pytest.raises(StorageError, match=r"raftlog quorum recover /d$"):
        heal(files, alone)
    assert files.list(DIRECTORY) == names


def test_a_power_loss_at_each_step_of_setting_a_log_aside() -> None:
    damaged = killed()
    damaged.replace(SEGMENT, damaged.read(SEGMENT)[:200])
    for last in itertools.count():
        files = copy.deepcopy(damaged)
        steps = itertools.count()

        def fail(
            operation: str, path: str, steps: itertools.count[int] = steps, last: int = last
        ) -> None:
            if operation != "read" and next(steps) >= last:
                raise RuntimeError("no power")

        files.on_operation = fail
        try:
            heal(files)
            break
        except RuntimeError:
            files.on_operation = None
            files.crash(random.Random(last))
        heal(files)
        found = surveyed(files)
        assert found.has_lost_log
        assert not found.losses
        assert found.end_offset == 0
        assert any(
            files.exists(SEGMENT.replace(DIRECTORY, kept)) for kept in kept_logs(files, DIRECTORY)
        )
    assert last > 8


@pytest.mark.parametrize("fate", ["zeroed", "cut", "torn"])
def test_only_a_torn_mark_excuses_a_hole_in_the_log(fate: str) -> None:
    files = killed()
    path = f"{DIRECTORY}/raftlog-sync-mark"
    mark = files.read(path)
    content = files.read(SEGMENT)
    torn = mark.replace(b'"end_offset":13', b'"end_offset":21')
    files.replace(path, {"zeroed": bytes(len(mark)), "cut": mark[:100], "torn": torn}[fate])
    position = [position for position, _ in iterate_headers(content)][-2]
    files.replace(SEGMENT, content[:position] + bytes(40) + content[position + 40 :])
    assert (surveyed(files).lost_entries is None) == (fate == "torn")


def test_a_clock_that_is_behind_does_not_shorten_the_time_to_keep_a_log() -> None:
    files = killed()
    written_ms = files.modified_ms(SEGMENT)
    files.replace(SEGMENT, files.read(SEGMENT)[:200])
    heal(files)  # Its clock is in 1970.
    remove_expired(files, DIRECTORY, now_ms=written_ms)
    assert kept_logs(files, DIRECTORY)
