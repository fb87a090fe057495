"""A Debian machine in QEMU. It has no network: only the ports that SSH forwards lead in and out."""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import time
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from clusters.local_cluster import HOST

from raftlog.clients.children.processes import is_running, kill_processes, start_process
from raftlog.ops.local.up.supervisor import last_line_of
from tests.manual_pages import ROOT
from tests.waiting import WAIT_S, eventually

QEMU: Final = "qemu-system-x86_64"
BUILD_IMAGE: Final = Path(__file__).with_name("build-image")
SLOW_S: Final = 10 * WAIT_S  # For a boot or a command, also under emulation.
# All but the first three only save time.
KERNEL_OPTIONS: Final = (
    "root=/dev/vda console=ttyS0 net.ifnames=0 rw quiet mitigations=off nowatchdog no_timer_check "
    "cryptomgr.notests init_on_alloc=0 audit=0 systemd.mask=systemd-logind.service fsck.mode=skip "
    "norandmaps nokaslr"
)
KVM: Final = ("-accel", "kvm", "-cpu", "host", "-smp", "2")
# With -icount, the guest's clock counts instructions. Otherwise its timeouts expire on a busy host.
EMULATION: Final = ("-accel", "tcg,tb-size=1024", "-cpu", "Westmere", "-icount", "shift=1,sleep=on")
IDLE_TICKS_MIN: Final = 25  # Linux counts 100 ticks a second, so the CPU must be 25 % idle.


class NotTested(Exception):
    """This computer can't build or run the machine."""


def built_image() -> Path:
    """Return the directory of the machine's disk and kernel. Build them unless they are current."""
    _require(QEMU, "ssh")
    inputs = (BUILD_IMAGE, ROOT / "pyproject.toml", ROOT / ".python-version")
    recipe = b"".join(path.read_bytes() for path in inputs)
    cache = Path(sys.prefix, "power-cuts")
    image = cache / f"{zlib.crc32(recipe):08x}"
    if (image / "disk.img").exists():
        return image

    _require("apt-get", "debootstrap", "micromamba", "mke2fs")
    if platform.machine() != "x86_64" or os.geteuid() != 0:
        raise NotTested("building the machine needs root on x86-64")
    mirror = _debian_mirror()
    shutil.rmtree(cache, ignore_errors=True)
    cache.mkdir()
    log = cache / "build.log"
    print(f"building the machine, which takes some minutes; the log is {log}", flush=True)
    status = start_process([str(BUILD_IMAGE), str(image), mirror], log).wait()
    assert status == 0, f"building the machine has failed: {last_line_of(log)}"
    return image


def _require(*programs: str) -> None:
    if missing := [name for name in programs if shutil.which(name) is None]:
        raise NotTested(f"{missing[0]} is not on the PATH")


def _has_kvm() -> bool:
    """Inside another virtual machine, /dev/kvm may exist although it can't run a stock kernel."""
    flags = Path("/proc/cpuinfo").read_text().split()
    return os.access("/dev/kvm", os.R_OK | os.W_OK) and ("vmx" in flags or "svm" in flags)


def _debian_mirror() -> str:
    command = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
    mirrors = subprocess.run(command, capture_output=True, text=True, check=False).stdout.split()
    if not mirrors:
        raise NotTested("apt knows no mirror of Debian; try `apt-get update`")
    return mirrors[0]


class VirtualMachine:
    """A machine with the image's kernel. `load_disk` gives it a disk in `directory`.

    The guest's `served_ports` appear on this computer, and this computer's `used_ports` there.
    """

    def __init__(
        self,
        image: Path,
        directory: Path,
        *,
        ssh_port: int,
        served_ports: Sequence[int],
        used_ports: Sequence[int],
    ) -> None:
        self._disk = disk = directory / "disk.img"
        self._log = directory / "console.log"
        self._tunnel_log = directory / "tunnel.log"
        self._qemu_command = [
            QEMU,
            *(KVM if _has_kvm() else EMULATION),
            *("-m", "4096", "-nodefaults", "-display", "none", "-serial", "stdio"),
            *("-kernel", f"{image}/vmlinuz", "-initrd", f"{image}/initrd"),
            *("-append", KERNEL_OPTIONS, "-device", "virtio-rng-pci"),
            # What reaches the disk survives, flushed or not. A cut takes the guest's page cache.
            *("-drive", f"file={str(disk).replace(',', ',,')},format=raw,if=virtio,cache=unsafe"),
            "-nic",
            f"user,model=virtio-net-pci,restrict=on,ipv6=off,hostfwd=tcp:{HOST}:{ssh_port}-:22",
        ]
        self._ssh = [
            *("ssh", "-F", "/dev/null", "-i", f"{image}/key", "-p", str(ssh_port)),
            *("-oBatchMode=yes", "-oIdentitiesOnly=yes", "-oLogLevel=error"),
            f"-oConnectTimeout={WAIT_S:.0f}",  # Under emulation, a busy guest answers late.
            *("-oStrictHostKeyChecking=no", "-oUserKnownHostsFile=/dev/null", f"root@{HOST}"),
        ]
        self._tunnel_command = [
            *self._ssh,
            *("-N", "-oExitOnForwardFailure=yes"),
            *(f"-L{HOST}:{port}:{HOST}:{port}" for port in served_ports),
            *(f"-R{HOST}:{port}:{HOST}:{port}" for port in used_ports),
        ]
        self._qemu: subprocess.Popen[bytes] | None = None
        self._tunnel: subprocess.Popen[bytes] | None = None

    def load_disk(self, path: Path) -> None:
        subprocess.run(["cp", "--sparse=always", path, self._disk], check=True)

    def save_disk(self, path: Path) -> None:
        """Turn the machine off, and keep a copy of its disk."""
        self.turn_off()
        draft = path.with_suffix(".unfinished")
        subprocess.run(["cp", "--sparse=always", self._disk, draft], check=True)
        draft.replace(path)

    def boot(self) -> None:
        def answers() -> bool:
            assert is_running(self._qemu), f"QEMU has ended: {last_line_of(self._log)}"
            return self.attempt("true").returncode == 0

        self._qemu = start_process(self._qemu_command, self._log)
        eventually(answers, "the machine to boot", timeout_s=SLOW_S)
        self._tunnel = start_process(self._tunnel_command, self._tunnel_log)

    def check_tunnel(self) -> None:
        """Fail if the tunnel has ended. A healthy cluster would then look as if it were down."""
        assert is_running(self._tunnel), f"SSH's tunnel has ended: {last_line_of(self._tunnel_log)}"

    def cut_power(self) -> None:
        kill_processes([self._qemu, self._tunnel])

    def wait_until_calm(self) -> None:
        """Wait for a second in which the CPU is partly idle.

        Under emulation, a busy second of the guest takes so long that clients outside time out.
        """
        script = "idle() { awk '/^cpu / {print $5}' /proc/stat; }; idle; sleep 1; idle"

        def is_calm() -> bool:
            before, after = map(int, self.run(script).split())
            return after - before >= IDLE_TICKS_MIN

        eventually(is_calm, "the machine to be calm", timeout_s=SLOW_S)

    def turn_off(self) -> None:
        """Flush the disk first, so that it has the logs."""
        if is_running(self._qemu):
            self.attempt("sync")
        self.cut_power()

    def attempt(self, script: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        """Run lines of a shell as root, until one fails."""
        command = [*self._ssh, f"set -e; PATH=/srv/venv/bin:$PATH\n{script}"]
        return subprocess.run(command, input=stdin, capture_output=True, timeout=SLOW_S)

    def run(self, script: str, stdin: bytes = b"") -> bytes:
        """Like `attempt`, for lines that must succeed. Return their output."""
        with self._log.with_name("commands.log").open("a") as log:
            print(time.strftime("%T"), script, file=log)
        done = self.attempt(script, stdin)
        output = (done.stdout + done.stderr).decode(errors="replace")
        assert done.returncode == 0, f"`{script}` has failed in the machine: {output[-2000:]}"
        return done.stdout
