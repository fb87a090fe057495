"""Sets up the machine with the commands and files of the manual. Only ports and paths differ."""

from __future__ import annotations

import io
import tarfile
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple

from clusters.local_cluster import HOST
from raftlog_cli.commands.docs import read_page

from raftlog.base.config.flushing import FLUSH_NEVER
from tests.manual_pages import ROOT, blocks, typed_lines

from .virtual_machine import VirtualMachine

CONTAINERFILE: Final = "scripts/deploy/Containerfile"
COMPOSE_FILE: Final = "scripts/deploy/compose.yaml"
SOURCES: Final = (
    *("pyproject.toml", "README.md", "LICENSE", "raftlog", "cli"),
    *(CONTAINERFILE, "scripts/checks/platform_wheel.py"),
)
OWNER: Final = "anna"
CLUSTER: Final = f"/home/{OWNER}/shop"
ARCHIVE: Final = f"/home/{OWNER}/archive"
MIRRORED: Final = ("orders", "invoices")
# Minutes are compressed into seconds, so that cuts meet uploads and commits.
SETTINGS: Final = "archive.interval.ms=5000\n"
JOBS: Final = """\
[delta]
sink = "orders"
delta = "lake/orders"
interval = "2s"

[iceberg]
sink = "orders"
iceberg = "warehouse/orders"
interval = "2s"

[centre]
mirror = {topics}
from = "{edge}"
to = "{centre}"
"""
SHARED_VARIABLES: Final = "x-settings: &settings\n"
NOT_DURABLE: Final = f'  RAFTLOG_LOG_FLUSH_INTERVAL_MESSAGES: "{FLUSH_NEVER}"\n'


class Ports(NamedTuple):
    """They have the same numbers in the machine and outside."""

    brokers: range
    registry: int
    centre: int  # The mirror's target.

    @property
    def bootstrap_servers(self) -> str:
        return ",".join(f"{HOST}:{port}" for port in self.brokers)


def install_for_systemd(machine: VirtualMachine) -> None:
    machine.run(f'pip install "/src[all,delta,iceberg]"; useradd --create-home {OWNER}')


def start_service(machine: VirtualMachine, ports: Ports, *, is_durable: bool) -> None:
    """Make a service of `raftlog up`, with a registry, an archive, a mirror and two sinks."""
    raftlog = f"runuser -u {OWNER} -- raftlog"
    machine.run(
        f"cd /home/{OWNER}\n"
        f"{raftlog} up --detach --dir {CLUSTER} --base-port {ports.brokers[0]} --archive {ARCHIVE} "
        f"--registry --registry-port {ports.registry} {'' if is_durable else '--no-durable'}\n"
        f"{raftlog} down --dir {CLUSTER}"
    )
    machine.run(f"tee -a {CLUSTER}/node-*/server.properties", SETTINGS.encode())
    jobs = JOBS.format(
        topics=list(MIRRORED), edge=ports.bootstrap_servers, centre=f"{HOST}:{ports.centre}"
    )
    machine.run(f"cat >{CLUSTER}/jobs.toml", jobs.encode())
    for line in typed_lines(_guide("systemd"))[:2]:
        machine.run(line.replace("sudo ", "").replace("~/shop", CLUSTER))


def build_container_image(machine: VirtualMachine) -> None:
    """Build the image without compiled modules: the machine has no compiler."""
    machine.run(
        "systemctl enable --now docker\n"
        "docker import -c 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' python.tar stand-in\n"
        f"cd /src; docker build -f {CONTAINERFILE} -t raftlog --build-arg COMPILE=no "
        "--build-arg BUILD_IMAGE=stand-in --build-arg BASE_IMAGE=stand-in ."
    )


def start_containers(machine: VirtualMachine, ports: Ports, *, is_durable: bool) -> None:
    compose = (ROOT / COMPOSE_FILE).read_text(encoding="utf-8")
    for usual, port in enumerate(ports.brokers, 19090):
        compose = compose.replace(f":{usual}", f":{port}")
    if not is_durable:
        assert SHARED_VARIABLES in compose, "the compose file has no shared variables"
        compose = compose.replace(SHARED_VARIABLES, SHARED_VARIABLES + NOT_DURABLE)
    machine.run(f"cat >/src/{COMPOSE_FILE}", compose.encode())
    machine.run(f"cd /src; {typed_lines(_guide('containers'))[0]}")


class Guide(NamedTuple):
    install: Callable[[VirtualMachine], None]  # From the source tree in /src.
    start: Callable[..., None]


GUIDES: Final = {
    "systemd": Guide(install_for_systemd, start_service),
    "containers": Guide(build_container_image, start_containers),
}


def installed_disk(machine: VirtualMachine, image: Path, name: str) -> Path:
    """Return a disk on which a guide has installed raftlog. It lasts until the code changes."""
    files = sorted(
        path
        for source in SOURCES
        for path in (ROOT / source, *(ROOT / source).rglob("*"))
        if path.is_file() and path.suffix != ".pyc"
    )
    code = b"".join(path.read_bytes() for path in files if path.suffix != ".md")
    disk = image / f"{name}-{zlib.crc32(code + repr(blocks(_guide(name))).encode()):08x}.img"
    if disk.exists():
        return disk

    for outdated in image.glob(f"{name}-*"):
        outdated.unlink()
    machine.load_disk(image / "disk.img")
    machine.boot()
    machine.run("mkdir /src; tar -x -C /src", _tar_of(files))
    GUIDES[name].install(machine)
    machine.save_disk(disk)
    return disk


def _guide(name: str) -> str:
    # The page on containers also covers Kubernetes.
    if name == "systemd":
        return read_page("one-machine", section="run-raftlog-under-systemd")
    return read_page("containers", section="run-a-cluster-in-containers")


def _tar_of(files: list[Path]) -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for path in files:
            archive.add(path, path.relative_to(ROOT))
    return content.getvalue()
