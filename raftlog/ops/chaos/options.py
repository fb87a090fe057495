"""The options of a chaos run. `make_options` checks them, and adds those of the scenario."""

from __future__ import annotations

import os
import random
import secrets
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import repeat
from pathlib import Path
from typing import Any, Final

from raftlog.base.text.addresses import servers_text
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.session import parse_servers
from raftlog.ops.apply.definition import ClusterFile
from raftlog.ops.apply.file_parser import read_file

from . import tuning
from .expectations import LOSS
from .fleet import has_aiokafka
from .program.feed import Examples
from .program.plan import Program
from .scenario import MINUTES, Scenario, random_rounds
from .scenario_checks import check_fit
from .scenario_files import load, load_all

NODE_COUNTS: Final = (3, 5)
RATE_PER_S: Final = 200.0
PROGRAM_RATE_PER_S: Final = 30.0  # A program that commits each record can keep up with this.
PROGRAM_SCENARIO: Final = "program"


@dataclass(frozen=True, slots=True)
class Options:
    """The options of a run.

    With `bootstrap_servers`, it uses an existing cluster, without faults.
    """

    title: str
    rounds: Iterator[Scenario]
    seconds: float
    seed: int
    nodes: int = 3
    rate_per_s: float = RATE_PER_S
    settings: Mapping[str, str] = field(default_factory=dict)
    isolates: bool = True
    bootstrap_servers: str | None = None
    in_namespaces: bool = False
    in_racks: bool = False
    history: Path | None = None
    keep: Path | None = None
    copies: bool = False
    former_python: str | None = None  # The Python of the release that is upgraded.
    spare_nodes: int = 0
    is_tuned: bool = True
    record_bytes: int = 0
    expects_loss: bool = False
    wraps_disks: bool = False
    has_client_proxies: bool = False
    program: Program | None = None
    cluster_file: ClusterFile | None = None
    is_own_scenario: bool = False  # The user has written it, and its title.

    @property
    def node_settings(self) -> dict[str, str]:
        has_tuned_nodes = self.is_tuned and self.bootstrap_servers is None
        return {**(tuning.NODES if has_tuned_nodes else {}), **self.settings}

    @property
    def tuned(self) -> list[str]:
        """What differs from the defaults, in lines for a report."""
        return tuning.describe(
            self.node_settings,
            has_tuned_clients=self.is_tuned,
            has_aiokafka=has_aiokafka(),
            copies=self.copies,
        )


def make_options(
    name: str | None = None,
    *,
    at_random: bool = False,
    bootstrap: str | None = None,
    seconds: float | None = None,
    seed: int | None = None,
    nodes: int = 3,
    rate_per_s: float | None = None,
    in_namespaces: bool = False,
    copies: bool = False,
    upgrade_from: Path | None = None,
    history: Path | None = None,
    keep: Path | None = None,
    apply: Path | None = None,
    program: Mapping[str, Any] = {},
) -> Options:
    """Return the options for one scenario, for random scenarios, or for an existing cluster.

    `name` is the name or the path of a scenario. Without `seconds`, the run lasts as long as its
    scenario says. `program` has fields of a `Program`, which override those of the scenario.
    Raises InvalidArgument.
    """
    if program and name is None and not at_random:
        name = PROGRAM_SCENARIO
    scenario = None if name is None or bootstrap is not None else load(name)
    own = _program_of({**(scenario.program if scenario else {}), **program}, nodes=nodes)
    has_full_clients = copies or (scenario is not None and (scenario.copies or scenario.in_racks))
    if own is not None and (bootstrap is not None or in_namespaces or has_full_clients):
        raise InvalidArgument(
            "a run with your program excludes --bootstrap-server, --network namespaces, "
            "copies and racks"
        )
    if nodes not in NODE_COUNTS:
        raise InvalidArgument(f"--nodes is 3 or 5, not {nodes}")
    if apply is not None and bootstrap is not None:
        raise InvalidArgument("--apply is for a run's own cluster; for yours, use `raftlog apply`")
    applied = apply or (scenario.apply if scenario else None)
    seed = secrets.randbelow(10**6) if seed is None else seed
    common = Options(
        title="",
        rounds=iter(()),
        seconds=MINUTES * 60 if seconds is None else seconds,
        seed=seed,
        nodes=nodes,
        rate_per_s=rate_per_s or (RATE_PER_S if own is None else PROGRAM_RATE_PER_S),
        program=own,
        cluster_file=None if applied is None else read_file(applied),
        in_namespaces=in_namespaces,
        history=history,
        keep=keep,
        copies=copies,
    )
    if upgrade_from is not None and name is None:
        raise InvalidArgument(
            "--upgrade-from needs a --scenario that upgrades nodes, such as upgrade"
        )
    if bootstrap is not None:
        if name is not None or at_random or in_namespaces:
            raise InvalidArgument(
                "--bootstrap-server excludes --scenario, --random and --network, "
                "because an existing cluster gets no faults"
            )
        servers = servers_text(parse_servers(bootstrap))
        return replace(common, title=f"{servers}, no faults", bootstrap_servers=servers)
    if at_random == (name is not None):
        raise InvalidArgument(
            "give either --scenario or --random; `raftlog chaos list` lists the scenarios"
        )
    if scenario is None:
        rounds = random_rounds(
            list(load_all().values()),
            random.Random(seed),
            nodes=nodes,
            in_namespaces=in_namespaces,
            copies=copies,
        )
        return replace(common, title=f"Random faults, {nodes} nodes", rounds=rounds)

    if scenario.needs_program and own is None:
        raise InvalidArgument(
            f"scenario {scenario.name} needs your program; see `raftlog docs own-service`"
        )
    if own is not None and LOSS in scenario.expect:
        raise InvalidArgument(
            f"in the scenario {scenario.name} the cluster loses records, so it can't test a program"
        )
    _check_scenario(scenario, nodes=nodes, in_namespaces=in_namespaces, upgrade_from=upgrade_from)
    check_fit(scenario, nodes=nodes, copies=copies or scenario.copies)
    return replace(
        common,
        title=f"{scenario.title}, {nodes} nodes",
        rounds=repeat(scenario),
        seconds=scenario.minutes * 60 if seconds is None else seconds,
        is_own_scenario=scenario.name != name,
        expects_loss=LOSS in scenario.expect,
        settings=scenario.settings,
        isolates=scenario.isolates,
        in_racks=scenario.in_racks,
        copies=copies or scenario.copies,
        spare_nodes=scenario.spare_nodes,
        is_tuned=scenario.tuned,
        record_bytes=scenario.record_bytes,
        wraps_disks=scenario.wraps_disks,
        has_client_proxies=scenario.vanishes,
        former_python=None if upgrade_from is None else str(upgrade_from.absolute()),
    )


def _program_of(fields: dict[str, Any], *, nodes: int) -> Program | None:
    if not fields:
        return None
    fields |= {name: Path(fields[name]) for name in ("examples", "printed") if name in fields}
    fields |= {name: tuple(fields.get(name, ())) for name in ("command", "arrived")}
    program = Program(**fields)
    program.check(nodes=nodes)
    Examples(program.examples, program.id)  # A mistake in this file should not wait for the nodes.
    return program


def _check_scenario(
    scenario: Scenario, *, nodes: int, in_namespaces: bool, upgrade_from: Path | None
) -> None:
    """Raise InvalidArgument if the scenario can't run with these options on this system."""
    if nodes < scenario.nodes_min:
        raise InvalidArgument(f"scenario {scenario.name} needs {scenario.nodes_min} nodes")
    if scenario.why_impossible is not None:
        raise InvalidArgument(f"scenario {scenario.name} {scenario.why_impossible}")
    if scenario.needs_namespaces and not in_namespaces:
        raise InvalidArgument(f"scenario {scenario.name} needs --network namespaces")
    if upgrade_from is None and scenario.changes_release:
        raise InvalidArgument(
            f"scenario {scenario.name} needs --upgrade-from, "
            "the Python of another release's environment"
        )
    if upgrade_from is not None and not scenario.may_change_release:
        raise InvalidArgument(
            f"scenario {scenario.name} does not upgrade nodes, so it can't have --upgrade-from"
        )
    if upgrade_from is not None and not os.access(upgrade_from, os.X_OK):
        raise InvalidArgument(f"--upgrade-from {upgrade_from} is not a program")
