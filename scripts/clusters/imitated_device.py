"""A real ext4, with its journal, on a simulated device that can be slow, hang or lose power.

The device has a volatile cache, and flushes one request at a time, like an SD card. Its mounts are
in a new mount namespace, so they end with this process and its children, even after `kill -9`.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from clusters.compiler import compiled
from raftlog.clients.connection.errors import ClientError

SIZE: Final = "4G"  # The image is sparse.
SECTOR_BYTES: Final = 512
CLONE_NEWNS: Final = 0x20000
NO_POWER: Final = -1
HANG_MS: Final = 24 * 60 * 60 * 1000


class NoDevice(ClientError):
    """This machine can't imitate a device."""


class Counters(NamedTuple):
    written_bytes: int
    flushes: int
    flush_ms: int  # The time of all flushes that have ended.
    in_flight: int  # The requests that have not.


class ImitatedDevice:
    """The file system is at `path`, for the creating thread and for what it starts later.

    `directory` gets the image. Raises NoDevice, NoCompiler and ClientError.
    """

    def __init__(self, directory: Path, *, seed: int = 1) -> None:
        _enter_mount_namespace()
        self.path = directory / "mounted"
        self._program = compiled(Path(__file__).with_suffix(".c"))
        self._image = directory / "disk.img"
        self._control = directory / "device-control"
        self._file = directory / "device"
        self._random = Random(seed)
        self._mounts = contextlib.ExitStack()
        self.path.mkdir()
        self._control.touch()
        self._file.touch()
        # A lazy initialization would write in the background, and be counted.
        eager = "-Elazy_itable_init=0,lazy_journal_init=0"
        # No blocks are reserved for root, so that the reported free space is what root can use.
        _run("mkfs.ext4", "-qb4096", "-m0", eager, self._image, SIZE)
        self.boot()

    def boot(self) -> None:
        """Mount what the device has saved. No process may still use the file system."""
        self.close()
        self.set_delay(0)
        seed = str(self._random.getrandbits(30))
        command = [self._program, self._image, self._file, self._control, seed]
        with contextlib.ExitStack() as stack:
            # In its own session, the device survives Ctrl-C until it is unmounted.
            server = stack.enter_context(
                subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True)
            )
            stack.callback(server.kill)
            if not server.stdout.readline():
                raise NoDevice("a FUSE file can't be mounted")
            stack.callback(_run, "umount", "--lazy", self._file)
            _run("mount", "-t", "ext4", "-o", "loop", self._file, self.path)
            stack.callback(_run, "umount", "--lazy", self.path)
            self._mounts = stack.pop_all()

    def set_delay(self, flush_ms: float) -> None:
        self._tell(round(1000 * flush_ms))

    def hang(self) -> None:
        """Hold the next flush, and all requests behind it, until `set_delay`."""
        self.set_delay(HANG_MS)

    def cut_power(self) -> None:
        """Save nothing more until `boot`. Kill the writers first: their flushes still succeed."""
        self._tell(NO_POWER)

    def counters(self) -> Counters:
        """Return the kernel's counts for the device. Only their differences have a meaning."""
        device = self.path.stat().st_dev
        fields = (
            Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
        )
        return Counters(
            written_bytes=int(fields[6]) * SECTOR_BYTES,
            flushes=int(fields[15]),
            flush_ms=int(fields[16]),
            in_flight=int(fields[8]),
        )

    def write_back(self) -> None:
        """Bring the page cache of this file system to the device."""
        _run("sync", "--file-system", self.path)

    def close(self) -> None:
        self._mounts.close()

    def _tell(self, value: int) -> None:
        with self._control.open("r+") as file:  # The device must never find it empty.
            file.write(f"{value:<12}")


def _enter_mount_namespace() -> None:
    if sys.platform != "linux" or os.geteuid() != 0:
        raise NoDevice("a simulated device needs root on Linux")
    if not (
        all(map(os.path.exists, ("/dev/fuse", "/dev/loop-control"))) and shutil.which("mkfs.ext4")
    ):
        raise NoDevice("a simulated device needs /dev/fuse, loop devices and mkfs.ext4")
    if ctypes.CDLL(None).unshare(CLONE_NEWNS) != 0:
        raise NoDevice("a simulated device needs the permission to create a mount namespace")
    _run("mount", "--make-rprivate", "/")


def _run(*command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ClientError(f"{command[0]} has failed: {done.stderr.strip()}")
