"""The rule: a reader continues exactly, or says what it would lose or repeat.

Each check looks at three things: the user's answer, the status, and `doctor`.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raftlog.types import Finding, JobStatus
from tests.waiting import eventually

from .readers import Capture, Job, Reader, Sink, View
from .table import EXACT, GAP, SAYS, STOPS, WARNS
from .world import Site, World

# These checks name topics, but say nothing about their readers.
ABOUT_REPLICAS: Final = (
    "durability",
    "in-sync-minimum",
    "leadership",
    "machines",
    "set-aside",
    "single-replicas",
    "under-replicated",
    "unclean-elections",
)
# How a job that stops must name the cause.
LOST: Final = r"lost the offsets \d+ to \d+|lost records|was replaced|was restored"
RECREATED: Final = "created again"
DELETED: Final = "10 to 14"
COMPACTED: Final = "delete.retention.ms"
IDLE_SLOT: Final = "does not read its replication slot"  # True of each capture that has ended.


class Health(NamedTuple):
    """What `raftlog jobs` and `raftlog doctor` say about one reader."""

    statuses: list[JobStatus]
    findings: list[Finding]

    @property
    def unhealthy(self) -> list[JobStatus]:
        return list(filter(is_unhealthy, self.statuses))

    def fix(self, pattern: str) -> str:
        """Return the first of doctor's commands that has the pattern, without `raftlog`."""
        commands = [fix.command for finding in self.findings for fix in finding.fixes]
        matching = [command for command in commands if re.search(pattern, command)]
        assert matching, f"doctor does not advise {pattern!r}: {self.findings}"
        return matching[0].removeprefix("raftlog ")


def is_unhealthy(status: JobStatus) -> bool:
    return status.state not in ("running", "ended") or bool(status.differences)


def examine(
    world: World, check: Callable[[Reader, Health], object], readers: Sequence[Reader] | None = None
) -> None:
    """Ask each cluster once, and check each reader with what is said about it."""
    readers = world.readers if readers is None else readers
    said = {
        site: (site.admin.list_jobs(), site.admin.diagnose(ignore=ABOUT_REPLICAS))
        for site in {reader.site for reader in readers}
    }

    def health_of(reader: Reader) -> Health:
        statuses, findings = said[reader.site]
        return Health(
            [status for status in statuses if status.name.startswith(reader.name)],
            [
                finding
                for finding in findings
                if reader.name in f"{finding.text} {finding.subjects}"
                and IDLE_SLOT not in finding.text
            ],
        )

    world.each(lambda reader: check(reader, health_of(reader)), readers)


def errors_of(reader: Reader) -> dict[str, set[int]]:
    """Return the ids that are missing, extra or repeated in the answer. Empty sets are left out."""
    ledger = reader.world.ledger
    counts = Counter(reader.answer())
    right = set(ledger.written)
    repeated = {each for each, count in counts.items() if count > 1}
    optional = set()
    if not isinstance(reader, Capture):  # Its database has lost nothing.
        optional = ledger.optional
        if reader.is_job:  # A program can't take back what it has done.
            right -= ledger.withdrawn
        if reader.passes_deletes:
            right -= ledger.deleted
        if not reader.is_job or reader.world.is_captured:
            repeated -= ledger.repeatable
    errors = {
        "missing": right - counts.keys() - optional,
        "extra": counts.keys() - right - optional,
        "repeated": repeated,
    }
    return {kind: ids for kind, ids in errors.items() if ids}


def wait_for_answer(reader: Reader) -> None:
    """Wait until a running reader has all ids. Its table or topic may not exist yet."""

    def has_all() -> bool:
        is_complete = "missing" not in errors_of(reader)
        if not is_complete:
            reader.running[0].has_ended(0.5)  # Reading a lake is too costly to do it all the time.
        return is_complete

    eventually(has_all, "the answer", ignoring=Exception)


def check_quiet(reader: Reader, health: Health) -> None:
    assert not health.unhealthy, f"a false alarm: {health.unhealthy}"
    assert not health.findings, f"a false alarm: {health.findings}"
    if isinstance(reader, Job):
        assert [status.name for status in health.statuses] == sorted(reader.jobs())
    else:
        lag = reader.site.admin.describe_group(reader.name).lag
        assert lag == 0, f"its lag is {lag}"


def check_named(reader: Reader, health: Health) -> None:
    assert health.findings, f"doctor is silent, and the answer has {errors_of(reader)}"


def check_reported(reader: Reader, health: Health) -> None:
    check_named(reader, health)
    if isinstance(reader, Job):  # In a chain, what follows a harmed job is harmed too.
        names = [status.name for status in health.unhealthy]
        assert names == sorted(reader.jobs()), f"a status is healthy: {health.statuses}"


def check_exact(reader: Reader, health: Health) -> None:
    errors = errors_of(reader)
    assert not errors, f"a wrong answer: {errors}, with {health.unhealthy or 'a healthy status'}"
    check_quiet(reader, health)


def check_only_the_loss(reader: Reader) -> None:
    """The answer is wrong by what the event has destroyed, and by nothing else."""
    ledger = reader.world.ledger
    errors = errors_of(reader)
    excused = {"missing": ledger.expired, "extra": ledger.withdrawn | ledger.deleted}
    if isinstance(reader, View):  # It has only the rows that its topic still has.
        excused["missing"] = ledger.expired | ledger.read
    if "repeat" in reader.advice:
        excused["repeated"] = ledger.written
    assert errors, "the answer is exact, so the table is out of date"
    assert all(ids <= excused.get(kind, set()) for kind, ids in errors.items()), (
        f"a wrong answer: {errors}"
    )


def resume(world: World) -> None:
    """Start each reader after the event, and hold it to its cell of the table."""

    remedies: set[tuple[Site, str]] = set()  # The mirrors of a cluster share one.

    def having(*cells: str) -> list[Reader]:
        return [reader for reader in world.readers if reader.cell in cells]

    def check_start(reader: Reader, health: Health) -> None:
        checks = {
            EXACT: check_exact,
            WARNS: check_exact,
            SAYS: _check_warning,
            STOPS: follow_advice,
            GAP: follow_advice,
        }
        checks[reader.cell](reader, health)

    def check_after_advice(reader: Reader, health: Health) -> None:
        if reader.cell == GAP:
            remedies.add((reader.site, _check_gap(reader, health)))
        else:
            check_exact(reader, health)
        if isinstance(reader, Sink) and world.cause == LOST:
            saved = sorted(reader.taken_back())
            assert saved == sorted(world.ledger.withdrawn), f"of the lost rows, it keeps {saved}"

    world.each(lambda reader: reader.catch_up())
    examine(world, check_start)
    examine(world, check_after_advice, having(STOPS, GAP))
    for site, command in remedies:
        site.run(f"{command} --yes")
    examine(world, check_quiet, having(GAP))


def _check_warning(reader: Reader, health: Health) -> None:
    check_only_the_loss(reader)
    assert reader.topic in reader.output or health.findings, "it has skipped records silently"


def follow_advice(reader: Job, health: Health) -> None:
    """Do what a stopped job says, as in "Continue after a possible loss" of the manual."""
    stopped = [status for status in health.statuses if status.state == "stopped"]
    assert stopped, f"it has not stopped, and the answer has {errors_of(reader) or 'no error'}"
    check_reported(reader, health)
    name = stopped[0].name
    reader.advice = stopped[0].last_error
    assert reader.run_command(name) == 1, "the plain command does not stop"
    if not isinstance(reader, Capture):
        assert re.search(reader.world.cause, reader.advice), f"a wrong cause: {reader.advice}"
        assert sorted(reader.answer()) == sorted(reader.world.ledger.read), (
            "it has stopped too late"
        )
    if "--accept-loss" in reader.advice:
        assert reader.run_command(name, "accept-loss") == 0, "--accept-loss has failed"
    else:
        assert reader.run_command(name, "accept-loss") == 1
        deletion = re.search(r"raftlog (topics delete [\w.]+)", reader.advice)
        assert deletion, f"no advice to follow: {reader.advice}"
        reader.site.run(f"{deletion[1]} --yes")
    reader.world.prevent_repeat(reader)
    reader.catch_up()


def _check_gap(reader: Reader, health: Health) -> str:
    """The gap has outlasted a restart of the job. Return the command that ends its report."""
    check_only_the_loss(reader)
    check_reported(reader, health)
    return health.fix("topics delete")
