"""The options, the main loop and the table cells that links.py and machines.py share."""

from __future__ import annotations

import argparse
import itertools
import math
import shutil
import tempfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from clusters.kafka_cluster import KafkaCluster, Skipped
from clusters.local_cluster import remove_later
from clusters.separate_machines import (
    SeparateKafkaMachines,
    SeparateMachines,
    machines_of_commit,
    machines_of_python,
)

from benchmarks.fault_clients import PYTHON_CLIENTS, ROUND_PAUSE_S
from benchmarks.fault_trial import IN_TRANSACTIONS, Fault, Outcome, measure, say
from raftlog.clients.connection.errors import ClientError

SYSTEMS: Final = {"raftlog": SeparateMachines, "kafka": SeparateKafkaMachines}
LIBRARIES: Final = ("java", *PYTHON_CLIENTS)
# The other clients are named after a setting.
DEFAULT_CLIENTS: Final = ("confluent-kafka", "java", "aiokafka", "kafka-python")
# The first record of a fault is sent a little after its beginning.
WHOLE_MARGIN_S: Final = 5 * ROUND_PAUSE_S

# The keys are the fault and the name of the system. None stands for a trial that has failed.
Outcomes = Mapping[str, Mapping[str, Outcome | None]]


def new_parser(
    command: str, description: str, *, clients: Sequence[str], after_s: float
) -> argparse.ArgumentParser:
    """Return a parser with the shared options. The caller adds --faults and its own."""
    parser = argparse.ArgumentParser(
        prog=f"scripts/bench {command}",
        description=description,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--systems",
        nargs="+",
        type=_system,
        default=list(SYSTEMS),
        metavar="NAME",
        help="raftlog (the working tree), kafka, commit:COMMIT, or python:PATH for the raftlog "
        "that another Python has installed (default: raftlog kafka)",
    )
    all_clients = [*LIBRARIES, *(library + IN_TRANSACTIONS for library in DEFAULT_CLIENTS)]
    parser.add_argument(
        "--clients",
        nargs="+",
        choices=all_clients,
        default=list(clients),
        metavar="NAME",
        help=f"of {', '.join(all_clients)} (default: {' '.join(clients)})",
    )
    parser.add_argument("--seconds", type=float, default=60, help="of each fault (default 60)")
    parser.add_argument(
        "--after",
        type=float,
        default=after_s,
        help=f"seconds to watch after the repair (default {after_s:g})",
    )
    parser.add_argument(
        "--coordinator",
        choices=["affected", "other"],
        default="affected",
        help="the node that coordinates all groups and transactions (default: affected)",
    )
    parser.add_argument("--tls", action="store_true", help="encrypt all connections")
    parser.add_argument(
        "--partitions", type=int, default=0, help="of all topics together (default: 3 in each)"
    )
    parser.add_argument("--keep", action="store_true", help="keep the logs of nodes and clients")
    return parser


def _system(text: str) -> str:
    kind, _, value = text.partition(":")
    if kind == "python" and shutil.which(value) is None:
        raise argparse.ArgumentTypeError(f"{value!r} is not a program")
    if text not in SYSTEMS and not (kind in ("commit", "python") and value):
        raise argparse.ArgumentTypeError(f"{text!r} is not raftlog, kafka, commit:… or python:…")
    return text


def parse_options(parser: argparse.ArgumentParser, *, seconds_min: float) -> argparse.Namespace:
    options = parser.parse_args()
    if options.seconds < seconds_min or options.after < 0:
        parser.error(f"--seconds must be at least {seconds_min:g}, and --after at least 0")
    return options


def run(
    faults: Mapping[str, Fault], options: argparse.Namespace, tables: Callable[[Outcomes], str]
) -> int:
    """Run each fault on each system, print the tables, and return the exit status."""
    directory = Path(tempfile.mkdtemp(prefix="raftlog-faults-"))
    try:
        systems = _prepare_systems(options, directory)
    except ClientError as error:
        say(str(error))
        remove_later(directory)
        return 1
    outcomes: dict[str, dict[str, Outcome | None]] = {name: {} for name in faults}
    has_failed = False
    for name, (number, system) in itertools.product(faults, enumerate(systems, 1)):
        say(f"{name} on {system.name} …")
        try:
            outcome = measure(system, faults[name], directory / f"{name}-{number}", options)
        except ClientError as error:
            say(str(error))
            outcome = None
            has_failed = True
        except KeyboardInterrupt:
            has_failed = True
            break  # The finished trials are still worth their tables.
        outcomes[name][system.name] = outcome
    names = [system.name for system in systems]
    print(
        tables(
            {
                fault: {name: by_system.get(name) for name in names}
                for fault, by_system in outcomes.items()
                if by_system
            }
        )
    )
    if options.keep or has_failed:
        say(f"the logs are in {directory}")
    else:
        remove_later(directory)
    return int(has_failed)


def _prepare_systems(options: argparse.Namespace, directory: Path) -> list[type[SeparateMachines]]:
    """Download or check out what the trials need. Raises ClientError."""
    if "kafka" in options.systems or any(name.startswith("java") for name in options.clients):
        try:
            KafkaCluster.fetch(directory)
        except Skipped as reason:
            advice = "choose --systems raftlog, and --clients without java"
            raise ClientError(f"{reason}; {advice}") from None
    systems = []
    for number, text in enumerate(dict.fromkeys(options.systems), 1):
        kind, _, value = text.partition(":")
        if kind == "commit":
            systems.append(machines_of_commit(value, directory / f"commit-{number}"))
        elif kind == "python":
            systems.append(machines_of_python(value))
        else:
            systems.append(SYSTEMS[kind])
    return systems


def pause_text(pause_s: float, outcome: Outcome) -> str:
    """Return a pause during the fault."""
    is_whole = pause_s >= outcome.length_s - WHOLE_MARGIN_S
    return "throughout" if is_whole else f"{pause_s:.1f} s"


def recovery_text(pause_s: float) -> str:
    """Return a pause after the repair."""
    return "stuck" if math.isinf(pause_s) else f"{pause_s:.1f} s"


def summary(
    outcomes: Outcomes, title: Callable[[str], str], cell: Callable[[str, Outcome], str]
) -> str:
    """Return a table with a row for each fault, and a column for each system."""
    rows = [
        [title(fault), *(cell(fault, each) if each else "failed" for each in by_system.values())]
        for fault, by_system in outcomes.items()
    ]
    return markdown(["fault", *next(iter(outcomes.values()), ())], rows)


def finished(outcomes: Outcomes) -> list[tuple[str, str, Outcome]]:
    """Return the fault, the system and the outcome of each trial that has not failed."""
    return [
        (fault, system, outcome)
        for fault, by_system in outcomes.items()
        for system, outcome in by_system.items()
        if outcome is not None
    ]


def markdown(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in lines)
