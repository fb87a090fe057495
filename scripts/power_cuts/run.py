"""Cuts the power, and prints a verdict for each cut. `scripts/power-cuts` has the options."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from random import Random
from typing import Final

from clusters.compiler import NoCompiler
from clusters.imitated_device import NoDevice
from clusters.local_cluster import remove_later, running_cluster
from ordinary_year import power
from ordinary_year.programs import BILLING, INVOICES, WEB
from ordinary_year.shop import REPEATED_JOBS_MAX, Shop, frozen
from ordinary_year.verdicts import FAILURES

from raftlog import ClientError
from raftlog.ops.local.ports import free_ports
from tests.waiting import eventually

from . import copies
from .device_trial import MOMENTS, PLANTED_BUGS, DeviceTrial, MachinesTrial
from .guides import GUIDES, Ports, installed_disk
from .virtual_machine import SLOW_S, NotTested, VirtualMachine, built_image

DEVICE: Final = "device"
ON_DEVICES: Final = {DEVICE: DeviceTrial, "machines": MachinesTrial}
DEFAULT_CUTS: Final = dict.fromkeys(ON_DEVICES, 50) | dict.fromkeys(GUIDES, 3)
PORT_COUNT: Final = 16
ORDERS_BEFORE_A_CUT: Final = 50
RUSH_S_MAX: Final = 5.0


class Trial:
    """A machine that has followed one guide, and the shop that uses it. `stack` ends both."""

    def __init__(
        self, stack: contextlib.ExitStack, guide: str, directory: Path, options: argparse.Namespace
    ) -> None:
        first = options.base_port or free_ports(PORT_COUNT)[0]
        # In the machine, `raftlog up` takes nine ports. Outside, six of them are free for others.
        self._ports = Ports(range(first, first + 3), registry=first + 9, centre=first + 10)
        self._rehearsal_port = first + 3
        ssh_port, *shop_ports = range(first + 13, first + PORT_COUNT)
        self._directory = directory
        self._random = Random(options.seed)
        self._has_copies = guide == "systemd"
        self._schemas = copies.Schemas(self._ports.registry)

        image = built_image()
        self._machine = VirtualMachine(
            image,
            directory,
            ssh_port=ssh_port,
            served_ports=[*self._ports.brokers, self._ports.registry],
            used_ports=[self._ports.centre],
        )
        stack.callback(self._machine.turn_off)
        self._machine.load_disk(installed_disk(self._machine, image, guide))
        if self._has_copies:
            centre_ports = range(self._ports.centre, ssh_port)
            stack.enter_context(
                running_cluster(1, directory=directory / "centre", ports=centre_ports)
            )
        self._machine.boot()
        GUIDES[guide].start(self._machine, self._ports, is_durable=not options.no_durable)
        self._machine.run("sync")  # The first cut must not take the files of the guide.

        settings = {"bootstrap.servers": self._ports.bootstrap_servers}
        self._shop = Shop(stack, directory, settings=settings, ports=shop_ports, seed=options.seed)
        self._wait_for_cluster()
        for role in (WEB, BILLING, INVOICES):
            self._shop.programs.start(role)
        self._keep_selling()

    def cut(self) -> str:
        """Cut the power during a rush, and check what follows. Nobody repairs anything."""
        shop = self._shop
        programs = shop.programs
        with shop.payments.accepting_repeats(REPEATED_JOBS_MAX):
            with shop.customers.rushing(at_least=ORDERS_BEFORE_A_CUT):
                time.sleep(self._random.uniform(0, RUSH_S_MAX))
                if self._has_copies:
                    self._schemas.register()
                self._machine.cut_power()
                programs.kill(programs.running(WEB))  # It would retry what was not acknowledged.
            # The consumers wait, because their next commits could hide what the cut has done.
            with frozen(programs.processes()):
                self._machine.boot()
                self._wait_for_cluster()
                power.check_acknowledged(shop.settings, shop.customers.acknowledged)
                power.check_position(shop.settings, INVOICES)
            programs.start(WEB)
            self._keep_selling()
        return f"{len(shop.customers.acknowledged):,} acknowledged records of rushes"

    def finish(self) -> str:
        """Compare the copies that take long to read."""
        if not self._has_copies:
            return "this guide has no jobs and no archive"
        orders = copies.check_tables(self._machine, self._shop)
        copies.check_archive(
            self._machine, self._shop, self._directory, base_port=self._rehearsal_port
        )
        return f"both tables and a restore have the {orders:,} orders"

    def _wait_for_cluster(self) -> None:
        def is_ready() -> bool:
            self._machine.check_tunnel()
            admin = self._shop.admin
            return len(admin.describe_cluster().brokers) == len(self._ports.brokers) and not any(
                topic.under_replicated for topic in admin.list_topics(internal=True)
            )

        eventually(is_ready, "the cluster", ignoring=ClientError, timeout_s=SLOW_S)

    def _keep_selling(self) -> None:
        """Each order must get one invoice. A half transaction would break that."""
        shop = self._shop
        self._machine.wait_until_calm()  # The jobs start, and the first clients create topics.
        shop.customers.order(20)
        shop.customers.click(20)
        shop.settle(SLOW_S)  # A consumer's session of 45 s takes minutes under emulation.
        shop.recount()
        if self._has_copies:
            self._schemas.check()
            self._schemas.register()
            copies.wait_for_jobs(shop, self._ports)


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/power-cuts")
    parser.add_argument("guides", nargs="*", metavar="device | machines | systemd | containers")
    extent = parser.add_mutually_exclusive_group()
    extent.add_argument("--cuts", type=int)
    extent.add_argument("--minutes", type=float)
    for option, bug in PLANTED_BUGS.items():
        parser.add_argument(option, dest="planted_bugs", action="append_const", const=bug)
    parser.add_argument("--no-durable", action="store_true")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--base-port", type=int)
    parser.add_argument("--dir", type=Path)
    options = parser.parse_intermixed_args(arguments)

    if unknown := set(options.guides) - set(DEFAULT_CUTS):
        parser.error(f"no guide is called {min(unknown)}")
    if options.planted_bugs and options.guides != [DEVICE]:
        parser.error(f"{' and '.join(PLANTED_BUGS)} work only with `device`")
    if options.cuts is not None and options.cuts < 1:
        parser.error("--cuts must be at least 1")
    if options.dir and options.dir.exists():
        parser.error(f"{options.dir} exists; --dir needs a new directory")
    if options.base_port is not None and not 0 < options.base_port <= 65536 - PORT_COUNT:
        parser.error(f"--base-port must be from 1 to {65536 - PORT_COUNT}")
    return options


def cut_numbers(guide: str, options: argparse.Namespace, *, started_s: float) -> Iterator[int]:
    """Count the cuts. With --minutes, the device still gets one at each of its moments."""
    if options.minutes is None:
        yield from range(1, (options.cuts or DEFAULT_CUTS[guide]) + 1)
        return
    cuts_min = len(MOMENTS) if guide in ON_DEVICES else 1
    for number in itertools.count(1):
        yield number
        if number >= cuts_min and time.monotonic() - started_s >= 60 * options.minutes:
            return


def try_guide(guide: str, directory: Path, options: argparse.Namespace) -> None:
    """Raises FAILURES and NotTested."""
    started_s = time.monotonic()

    def report(step: str, text: str) -> None:
        print(f"ok  {guide:12}{step:8}{time.monotonic() - started_s:5.0f} s  {text}", flush=True)

    directory.mkdir(parents=True)
    with contextlib.ExitStack() as stack:
        if guide in ON_DEVICES:
            trial = ON_DEVICES[guide](stack, directory, options)
        else:
            trial = Trial(stack, guide, directory, options)
        report("set up", "the shop sells")
        for number in cut_numbers(guide, options, started_s=started_s):
            report(f"cut {number}", trial.cut())
        report("end", trial.finish())


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse(arguments)
    directory = (options.dir or Path(tempfile.mkdtemp(prefix="raftlog-power-"))).resolve()
    try:
        for guide in dict.fromkeys(options.guides or DEFAULT_CUTS):
            try:
                try_guide(guide, directory / guide, options)
            except (NotTested, NoDevice, NoCompiler) as reason:
                print(f"NOT TESTED: power cuts of `{guide}`, because {reason}")
    except (*FAILURES, KeyboardInterrupt) as error:
        print(f"FAILED: {str(error) or 'interrupted'}\nthe disk and the logs are in {directory}")
        return 1
    if options.dir is None:
        remove_later(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
