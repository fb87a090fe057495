"""The results of comparisons, as a table and as a JSON file."""

from __future__ import annotations

import json
import math
import os
import platform
import re
import statistics
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final, NamedTuple

from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import LocalCluster

from benchmarks.durable import NotDurable
from benchmarks.measures import INDENT, Measure, number
from raftlog.clients.connection.errors import ClientError, file_error
from raftlog.clients.connection.files import replace_file

RATIO_MIN: Final = 0.95  # Compared with another commit, a row below this has fallen back.
MISSING: Final = "-"  # Stands for a figure that only raftlog has.
FLOOR: Final = f"{INDENT}floor:"  # Begins the name of a measurement of a stub server.


class Row(NamedTuple):
    """The name of a measurement, and the figures of both systems with their unit."""

    what: str
    ours: str
    theirs: str

    @property
    def ratio(self) -> float | None:
        """How many times as good raftlog is.

        More is better only for rates. Percentages, and figures that are not positive, have no
        ratio.
        """
        if self.theirs in (MISSING, ""):
            return None
        ours, theirs = (
            float(value.split()[0].replace(",", "")) for value in (self.ours, self.theirs)
        )
        if min(ours, theirs) <= 0 or "%" in self.ours:
            return None
        return ours / theirs if self.ours.endswith("/s") else theirs / ours

    @property
    def ratio_text(self) -> str:
        if self.ratio is None:
            return ""
        decimals = 2 if self.ratio < 10 else 0
        return f"{self.ratio:.{decimals}f}"


def make_row(what: str, *, ours: str, theirs: str) -> Row:
    """Return the row for a measurement.

    A floor is measured in raftlog's place, but is not a figure of raftlog. So it goes into the
    row's name, and both columns stay empty.
    """
    if what.startswith(FLOOR):
        return Row(f"{what} ({ours})", "", "")
    return Row(what, ours, theirs)


@dataclass(frozen=True, slots=True)
class Result:
    """The samples of one workload for each system, and the machine that they are from.

    raftlog is the first system.
    """

    machine: str
    systems: Mapping[str, Sequence[Measure]]

    def rows(self, other: str) -> list[Row]:
        """Return the medians of raftlog and of another system.

        Rows for which raftlog has no samples are left out.
        """
        pairs = zip(self.systems[LocalCluster.name], self.systems[other], strict=True)
        return [
            make_row(ours.what, ours=_median(ours), theirs=_median(theirs))
            for ours, theirs in pairs
            if ours.samples
        ]

    def table(self, other: str) -> tuple[list[str], list[list[str]]]:
        """Return the columns and the cells that compare raftlog with another system."""
        cells = []
        for row in self.rows(other):
            has_fallen = (
                other not in (KafkaCluster.name, NotDurable.name)
                and row.ratio is not None
                and row.ratio < RATIO_MIN
            )
            cells.append([*row, row.ratio_text + " FELL BACK" * has_fallen])
        return ["what", LocalCluster.name, other, "times as good"], cells


def _median(measure: Measure) -> str:
    """Return the median with its unit. It has three digits, because more would only be noise."""
    if not measure.samples:
        return MISSING
    median = float(f"{statistics.median(measure.samples):.3g}")
    return f"{number(median)} {measure.unit}".strip()


def this_machine() -> str:
    """Return the system, the number of cores, the processor's model and the build of Python."""
    model = platform.processor() or platform.machine()
    with suppress(OSError):
        facts = dict(
            re.findall(r"^(.+?)\s*: (.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
        )
        # In a virtual machine, the name alone often says little.
        if {"model name", "cpu family", "model"} <= facts.keys():
            model = f"{facts['model name']}, family {facts['cpu family']}, model {facts['model']}"
    return f"{platform.system()}, {os.cpu_count()} cores of {model}; {_this_python()}"


def _this_python() -> str:
    """Return the version, and whether the build is optimized. That changes raftlog's figures."""
    version = f"Python {platform.python_version()}"
    if "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        return f"{version}, built with optimizations"
    if sys.base_prefix == "/usr":  # Debian optimizes its build without that option.
        return f"the system's {version}"
    return f"{version}, built without optimizations"


def load(path: Path) -> dict[str, Result]:
    """Return the results in a file by the name of their workload. Raises ClientError."""
    try:
        results = {
            name: Result(
                result["machine"],
                {
                    system: [Measure(**row) for row in rows]
                    for system, rows in result["systems"].items()
                },
            )
            for name, result in json.loads(path.read_text(encoding="utf-8")).items()
        }
        for name, result in results.items():
            _check(name, result)
        return results
    except OSError as error:
        raise file_error(path, error) from None
    except ValueError, LookupError, TypeError, AttributeError, RecursionError, OverflowError:
        raise ClientError(f"{path} was not written by `scripts/bench`") from None


def _check(name: str, result: Result) -> None:
    """Check that a table can hold this result, and can be read again.

    Otherwise raise ValueError, TypeError, LookupError or AttributeError.
    """
    measures = [measure for rows in result.systems.values() for measure in rows]
    texts = (name, *(text for measure in measures for text in (measure.what, measure.unit)))
    if not (
        result.machine.isprintable()
        and all(text.isprintable() and "|" not in text for text in texts)
    ):
        raise ValueError
    if not all(math.isfinite(sample) for measure in measures for sample in measure.samples):
        raise ValueError
    for system in result.systems:
        result.rows(system)


def save(path: Path, results: Mapping[str, Result]) -> None:
    """Add results to a file. Those of other workloads stay in it. Raises ClientError."""
    before = load(path) if path.exists() else {}
    replace_file(
        path,
        json.dumps(
            {name: asdict(result) for name, result in {**before, **results}.items()}, indent=1
        ),
    )
