"""Runs the events of the year, and prints a verdict for each. `scripts/year` has the options."""

from __future__ import annotations

import argparse
import contextlib
import itertools
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Final

import pytest
from clusters.local_cluster import remove_later

from raftlog import ClientError
from raftlog.ops.local.ports import free_ports
from tests.released.releases import RELEASES, python_of

from . import costs, database_year, live_year, sites_year
from .box import Box
from .event import Event, name_of
from .machines import NODES, Machines, ShopCluster
from .parts import OPENING, PARTS, UPGRADE
from .programs import BILLING
from .verdicts import FAILURES, Verdicts
from .world import World

PORT_COUNT: Final = 3 * NODES + 3  # Also the console, the web service and the payment service.
WITHOUT_SHOP: Final = database_year.NAMES | sites_year.NAMES | live_year.NAMES


def calendar(names: Sequence[str], *, seed: int, is_short: bool) -> list[Event]:
    """Return the events of these parts and with these names, or all, in the order of the seed.

    Those on one box come last, and open a shop of their own.
    """
    events = [(part, event) for part, events in PARTS.items() for event in events]
    Random(seed).shuffle(events)
    chosen = [event for part, event in events if not names or {part, event.name} & set(names)]
    chosen.sort(key=lambda event: event is not UPGRADE)
    chosen = [event for event in chosen if event.is_short or not is_short]
    on_machines = [event for event in chosen if not event.is_on_one_box]
    on_box = [event for event in chosen if event.is_on_one_box]
    year = [OPENING, *on_machines] if on_machines or not on_box else []
    if on_box:
        year += [replace(OPENING, is_on_one_box=True), *on_box]
    return year


class Year:
    def __init__(self, world: World, *, shows_costs: bool) -> None:
        self._world = world
        self._shows_costs = shows_costs
        self._first_costs: costs.Costs | None = None
        self._verdicts = Verdicts(world.health)

    def judge(self, event: Event) -> bool:
        return self._verdicts.judge(event.name, lambda: self._live_through(event))

    def _live_through(self, event: Event) -> tuple[list[str], list[str]]:
        """Return the costs that are too high, and the figures to show. Raises FAILURES."""
        world = self._world
        before = world.meter.measure()
        event.happen(world)
        world.settle()
        after = world.meter.measure()
        world.recount()
        world.health.diagnose()

        notes = list(costs.summary(before, after)) if self._shows_costs else []
        if self._first_costs is None:
            self._first_costs = after
            return [], notes
        return [*costs.growth(self._first_costs, after), *costs.waste(before, after)], notes


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="scripts/year")
    parser.add_argument("names", nargs="*", metavar="PART | EVENT")
    parser.add_argument("--short", action="store_true")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--list", action="store_true")
    parser.add_argument("--costs", action="store_true")
    parser.add_argument("--worker", type=Path)
    parser.add_argument("--no-durable", action="store_true")
    parser.add_argument("--base-port", type=int)
    parser.add_argument("--dir", type=Path)
    options = parser.parse_intermixed_args(arguments)

    known = {*PARTS, *(event.name for event in calendar([], seed=0, is_short=False))}
    if unknown := set(options.names) - known - WITHOUT_SHOP:
        parser.error(f"no part or event is called {min(unknown)}; --list shows the events")
    if options.dir and options.dir.exists():
        parser.error(f"{options.dir} exists; --dir needs a new directory")
    if options.worker and not options.worker.is_file():
        parser.error(f"{options.worker} is not a file")
    if options.base_port is not None and not 0 < options.base_port <= 65536 - PORT_COUNT:
        parser.error(f"--base-port must be from 1 to {65536 - PORT_COUNT}")
    return options


def last_release(directory: Path) -> str:
    """Return a Python program that has the last release. Raises ClientError."""
    try:
        return str(python_of(RELEASES[-1], directory))
    except pytest.skip.Exception as reason:
        raise ClientError(str(reason)) from None


def ports_of(options: argparse.Namespace) -> Sequence[int]:
    first_port = options.base_port
    return range(first_port, first_port + PORT_COUNT) if first_port else free_ports(PORT_COUNT)


def run(events: list[Event], directory: Path, options: argparse.Namespace) -> int:
    """Run events that share a cluster. Return the number of those that have passed."""
    *node_ports, web_port, payments_port = ports_of(options)
    cluster: ShopCluster
    if events[0].is_on_one_box:
        directory /= "one-box"
        up_options = ["--no-durable"] if options.no_durable else []
        cluster = Box(directory, ports=node_ports, options=up_options)
    else:
        python = last_release(directory) if UPGRADE in events else sys.executable
        cluster = Machines(directory, ports=node_ports, python=python)
    with contextlib.ExitStack() as stack:
        world = World(stack, directory, cluster, ports=(web_port, payments_port), seed=options.seed)
        if options.worker:
            world.programs.commands[BILLING] = [str(options.worker)]
        year = Year(world, shows_costs=options.costs)
        return sum(year.judge(event) for event in events)


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse(arguments)
    events = calendar(options.names, seed=options.seed, is_short=options.short)
    if options.names and WITHOUT_SHOP.issuperset(options.names):
        events = []
    database_events = database_year.calendar(
        options.names, seed=options.seed, is_short=options.short
    )
    sites_events = sites_year.calendar(options.names, seed=options.seed, is_short=options.short)
    live_events = live_year.calendar(options.names, seed=options.seed, is_short=options.short)
    if options.list:
        print(
            *(event.name for event in events),
            *map(name_of, (*database_events, *sites_events, *live_events)),
            sep="\n",
        )
        return 0
    database_events = database_year.runnable(database_events)
    sites_events = sites_year.runnable(sites_events)
    count = len(events) + len(database_events) + len(sites_events) + len(live_events)
    if not count:
        return 0

    directory = (options.dir or Path(tempfile.mkdtemp(prefix="raftlog-year-"))).resolve()
    started_s = time.monotonic()
    passed = 0
    try:
        for _, together in itertools.groupby(events, lambda event: event.is_on_one_box):
            passed += run(list(together), directory, options)
        if database_events:
            passed += database_year.run(
                database_events,
                directory,
                ports=ports_of(options),
                seed=options.seed,
                shows_costs=options.costs,
            )
        if sites_events:
            passed += sites_year.run(
                sites_events, directory, ports=ports_of(options), seed=options.seed
            )
        if live_events:
            passed += live_year.run(
                live_events,
                directory,
                ports=ports_of(options),
                seed=options.seed,
                shows_costs=options.costs,
            )
        took_s = time.monotonic() - started_s
        print(f"{passed} of {count} events passed in {took_s:.0f} s, seed {options.seed}")
    except (*FAILURES, KeyboardInterrupt) as error:
        print(f"the year has ended early: {str(error) or 'interrupted'}", file=sys.stderr)
    if passed < count:
        print(f"the data and the logs are in {directory}")
        return 1
    if options.dir is None:
        remove_later(directory)
    return 0


if __name__ == "__main__":
    sys.exit(main())
