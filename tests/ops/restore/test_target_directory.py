"""A restore deletes only what an unfinished restore has written."""

from __future__ import annotations

import shutil
from pathlib import Path
from unittest import mock

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.up.running import RESTORE_FOLDER
from raftlog.ops.restore.target_directory import HARMLESS, HELD_CONFIG, filling

SEGMENT = "node-1/data/orders-0/00000000000000000000.log"


def write(directory: Path, *names: str) -> None:
    for name in names:
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("content")


def names_in(directory: Path) -> set[str]:
    return {path.name for path in directory.iterdir()} - HARMLESS


def interrupt(directory: Path) -> None:
    """Leave what a killed restore leaves."""
    write(directory, f"{RESTORE_FOLDER}/download", f"node-1/{HELD_CONFIG}", SEGMENT)


@pytest.mark.parametrize(
    "foreign",
    [
        pytest.param("node-2/data/__cluster_metadata-0/quorum-state", id="a node has run"),
        pytest.param("notes.txt", id="a file of the user"),
        pytest.param("node-old/data/kept.log", id="a folder that only resembles a node"),
    ],
)
def test_an_interrupted_restore_is_not_deleted_if_there_is_more(
    tmp_path: Path, foreign: str
) -> None:
    interrupt(tmp_path)
    write(tmp_path, foreign)
    before = set(tmp_path.rglob("*"))
    with pytest.raises(ClientError, match="is not empty"), filling(tmp_path):
        pytest.fail("the directory was accepted")
    assert set(tmp_path.rglob("*")) == before


def test_the_mark_outlasts_a_failed_cleanup_so_that_the_next_restore_finishes_it(
    tmp_path: Path,
) -> None:
    interrupt(tmp_path)
    write(tmp_path, "node-2/data/orders-0/partition.metadata")
    remove_tree = shutil.rmtree

    def refuse_second_node(path: Path) -> None:
        if path.name == "node-2":
            raise OSError("Input/output error")
        remove_tree(path)

    with (
        mock.patch.object(shutil, "rmtree", refuse_second_node),
        pytest.raises(OSError, match="Input/output error"),
        filling(tmp_path),
    ):
        pytest.fail("the former nodes are still there")
    assert names_in(tmp_path) == {"node-2", RESTORE_FOLDER}

    with filling(tmp_path):
        assert names_in(tmp_path) == {RESTORE_FOLDER}


def test_a_failed_restore_keeps_what_others_have_written_meanwhile(tmp_path: Path) -> None:
    with pytest.raises(KeyboardInterrupt), filling(tmp_path):
        write(tmp_path, SEGMENT, "notes.txt")
        raise KeyboardInterrupt
    assert names_in(tmp_path) == {"notes.txt"}


def test_a_second_restore_does_not_delete_the_files_of_a_running_one(tmp_path: Path) -> None:
    with filling(tmp_path):
        write(tmp_path, SEGMENT)
        with pytest.raises(ClientError, match="is in use"), filling(tmp_path):
            pytest.fail("both restores have the directory")
        assert (tmp_path / SEGMENT).exists()
