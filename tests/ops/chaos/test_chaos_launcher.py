"""The launcher that makes a node's disk slow, hung or full."""

from __future__ import annotations

import errno
import importlib
import math
import os
import select
import shutil
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftlog.base.system.file_systems import CAN_DELAY_FLUSHES
from raftlog.base.system.kernel_flush import KernelFlush
from raftlog.node.storage.journal.layout import FOLDER
from raftlog.ops.chaos import launcher
from tests.kernel_flushes import needs_kernel_flush
from tests.waiting import eventually

pytestmark = pytest.mark.skipif(not CAN_DELAY_FLUSHES, reason="it needs Linux")


@pytest.fixture
def control(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[launcher.Control]:
    """Wrap the calls of this process during one test. The result is the run's side."""
    others = [("os", name) for name in ("pwrite", "pwritev", "open", "mkdir", "statvfs")]
    for module_name, name in (*launcher.FLUSHES, *others):
        module = importlib.import_module(module_name)
        monkeypatch.setattr(module, name, getattr(module, name))
    monkeypatch.setattr(KernelFlush, "begin", KernelFlush.begin)
    monkeypatch.setattr(KernelFlush, "take_result", KernelFlush.take_result)
    launcher.FaultyDisk(launcher.open_control(tmp_path / "control")).install()
    control = launcher.open_control(tmp_path / "control")
    yield control
    control.is_full = False


@pytest.mark.parametrize(("module", "name"), launcher.FLUSHES)
def test_a_hung_flush_returns_after_the_repair(
    module: str, name: str, control: launcher.Control, tmp_path: Path
) -> None:
    control.flush_delay_s = math.inf
    with (tmp_path / "file").open("wb") as file, ThreadPoolExecutor() as pool, ExitStack() as end:
        end.callback(setattr, control, "flush_delay_s", 0)
        flush = pool.submit(getattr(importlib.import_module(module), name), file.fileno())
        eventually(lambda: control.held_flushes == 1)
        assert not flush.done()
    assert flush.exception() is None


@needs_kernel_flush
def test_a_flush_in_the_kernel_hangs_without_its_caller(
    control: launcher.Control, tmp_path: Path
) -> None:
    control.flush_delay_s = math.inf
    with (tmp_path / "0.log").open("wb") as file, closing(KernelFlush()) as flush:
        flush.begin(file.fileno())
        eventually(lambda: control.held_record_flushes == 1)
        result_while_hung = flush.take_result()
        control.flush_delay_s = 0
        eventually(lambda: flush.take_result() == 0)
    assert result_while_hung is None


@needs_kernel_flush
def test_the_refusal_of_a_held_flush_becomes_its_result(control: launcher.Control) -> None:
    control.flush_delay_s = 0.001
    with open(os.devnull, "wb") as file, closing(KernelFlush()) as flush:
        flush.begin(file.fileno())  # This device can't be flushed.
        assert select.select([flush.ended_fd], [], [], 30)[0]
        assert flush.take_result() == errno.EINVAL


@pytest.mark.parametrize(
    ("name", "has_records"),
    [
        ("t-0/0.log", True),
        (f"{FOLDER}/1", True),
        ("__cluster_metadata-0/0.log", False),
        ("data/replication-offset-checkpoint", False),
    ],
)
def test_only_a_flush_of_records_proves_that_writes_waited(
    name: str, has_records: bool, control: launcher.Control, tmp_path: Path
) -> None:
    path = tmp_path / name
    path.parent.mkdir()
    control.flush_delay_s = 0.001
    with path.open("wb") as file:
        os.fsync(file.fileno())
    assert (control.held_flushes, control.held_record_flushes) == (1, has_records)


def test_a_full_disk_refuses_only_what_needs_more_room(
    control: launcher.Control, tmp_path: Path
) -> None:
    block = bytes(launcher.BLOCK_BYTES)
    with (tmp_path / "log").open("wb") as file:
        fd = file.fileno()
        control.free_bytes = len(block)
        control.is_full = True
        assert shutil.disk_usage(tmp_path).free == len(block)
        os.pwritev(fd, [block], 0)
        assert shutil.disk_usage(tmp_path).free == 0
        os.pwritev(fd, [block], 0)

        needing_room = (
            lambda: os.pwrite(fd, block, 1000 * len(block)),
            (tmp_path / "directory").mkdir,
            (tmp_path / "new").touch,
            lambda: tempfile.TemporaryFile(dir=tmp_path).close(),
        )
        for call in needing_room:
            with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
                call()
        control.is_full = False
        for call in needing_room:
            call()
