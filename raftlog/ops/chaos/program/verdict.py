"""PURE: the result of a program in words, with the fault and the evidence for each bad record."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from raftlog.base.text.display import counted

from ..timeline import PROGRAM_LANE, Fault
from .ledger import LOST, REORDERED, REPEATED, Finding
from .plan import Program
from .traffic import Traffic

KINDS: Final = (LOST, REPEATED, REORDERED)
VALUE_CHARACTERS_MAX: Final = 200
REPORT_S: Final = 1.0  # A producer prints an id within this time after the answer to its write.
RETRY_S: Final = 5.0  # A client sends a write again within this time after it has lost the answer.
OVERTAKING_S: Final = 1.0  # A record may still be on its way this long after later ones arrived.
AFTERMATH_S: Final = 10.0  # A program may still be starting or connecting this long after a fault.


class BadRecord(NamedTuple):
    kind: str
    id: str
    input: str  # Its place and its value. It is empty for the record of a producer.
    at_s: float
    fault: str | None
    evidence: str
    cause: str | None


@dataclass(frozen=True, slots=True)
class ProgramVerdict:
    checked: str  # Where the records were looked for.
    expected_count: int
    counts: dict[str, int]  # By kind.
    failing_kinds: tuple[str, ...]  # These fail the run, if they occur.
    examples: tuple[BadRecord, ...]
    longest_pause_s: float | None
    pause_between: str
    seen: str  # What its requests have shown.
    notes: tuple[str, ...]
    not_tested: tuple[str, ...]
    last_lines: tuple[str, ...] = ()

    @property
    def failure(self) -> str | None:
        """Why the records fail the run. It names the first bad one."""
        for kind in self.failing_kinds:
            if self.counts[kind]:
                first = next(each for each in self.examples if each.kind == kind)
                records = counted(self.counts[kind], "record")
                return f"the program has {kind} {records}, first the one with the id {first.id}"
        return None

    @property
    def promise(self) -> str:
        """What a passed run has shown."""
        return f"no record was {' or '.join(self.failing_kinds)}"

    def summary(self) -> Iterator[tuple[str, str]]:
        """Yield the subject and the sentence of each line."""
        yield "checked", self.checked
        counts = ", ".join(f"{self.counts[kind]:,} {kind}" for kind in KINDS)
        yield "records", f"{counts}, of {self.expected_count:,}"
        for kind, option in (REPEATED, "--exactly-once"), (REORDERED, "--in-order"):
            if self.counts[kind] and kind not in self.failing_kinds:
                yield "allowed", f"{kind} records fail the run only with {option}"
        if self.longest_pause_s is not None:
            yield "longest pause", f"{self.longest_pause_s:.1f} s between {self.pause_between}"
        yield "the cluster saw", self.seen
        yield from (("note", each) for each in self.notes)
        yield from (("not tested", each) for each in self.not_tested)


def failing_kinds(program: Program) -> tuple[str, ...]:
    wanted = (True, program.exactly_once, program.in_order)
    return tuple(kind for kind, is_wanted in zip(KINDS, wanted, strict=True) if is_wanted)


def longest_gap_s(times_s: Sequence[float], *, start_s: float, end_s: float) -> float | None:
    """Return the longest time between two events, of which one is within these times."""
    gaps = (b - a for a, b in pairwise(times_s) if b > start_s and a < end_s)
    return max(gaps, default=None)


def examples_of(
    findings: Sequence[Finding], program: Program, faults: Sequence[Fault], traffic: Traffic
) -> tuple[BadRecord, ...]:
    """Describe the first record of each kind for each fault. Lost ones come first."""
    found = {}
    for finding in sorted(findings, key=lambda each: KINDS.index(each.kind)):
        fault = _fault_of(finding, faults)
        if (key := (finding.kind, id(fault))) not in found:
            found[key] = _described(finding, program, fault, traffic)
    return tuple(found.values())


def _fault_of(finding: Finding, faults: Sequence[Fault]) -> Fault | None:
    """Return the last fault before a wrong arrival, or else the first that the record has met."""
    if finding.arrival is not None and (at_s := finding.arrival.at_s) is not None:
        return next((each for each in reversed(faults) if each.outage.start_s <= at_s), None)
    # A fault that came after the program had passed the record has nothing to do with it.
    begun = [each for each in faults if each.outage.start_s <= finding.passed_s + OVERTAKING_S]
    written_s = finding.record.at_s
    met = [each for each in begun if _end_s(each) >= written_s]
    recent = [each for each in reversed(begun) if _end_s(each) + AFTERMATH_S >= written_s]
    return next(iter(met + recent), None)


def _end_s(fault: Fault) -> float:
    return math.inf if fault.outage.end_s is None else fault.outage.end_s


def _described(
    finding: Finding, program: Program, fault: Fault | None, traffic: Traffic
) -> BadRecord:
    record = finding.record
    given = ""
    if record.offset is not None:
        value = record.value[:VALUE_CHARACTERS_MAX]
        given = f"{program.input}-{record.partition} at offset {record.offset}: {value}"
    explain = _explain_loss if finding.kind == LOST else _explain_arrival
    evidence, cause = explain(finding, fault, traffic)
    return BadRecord(
        finding.kind, record.id, given, record.at_s, fault.text if fault else None, evidence, cause
    )


def _explain_loss(
    finding: Finding, fault: Fault | None, traffic: Traffic
) -> tuple[str, str | None]:
    record = finding.record
    if record.offset is None:
        evidence = "the program printed its id"
        done = "reports a record as written before the broker has acknowledged it"
        unheeded_s = (record.at_s - REPORT_S, record.at_s)
    elif commit := traffic.first_commit_after(record.partition, record.offset):
        evidence = f"the program committed a later offset at {commit.at_s:.1f} s"
        done = "commits an offset before the result of that record is stored"
        unheeded_s = (record.at_s, commit.at_s)
    else:
        return "later records of its partition have arrived", None

    if fault is None:
        return evidence, None
    if any(min(unheeded_s) <= at_s <= max(unheeded_s) for at_s in traffic.refusal_times_s):
        if others := traffic.topics_since_refusal():
            written = f"the program began to write to {others[0]}, which lacks this id"
            return f"the broker refused a write, {written}, and then {evidence}", None
        cause = "the program continues after a write has failed; check each delivery"
        return f"the broker refused a write, and then {evidence}", cause
    is_crash = (fault.outage.lane, fault.outage.kind) == (PROGRAM_LANE, "down")
    if is_crash and record.offset is not None and unheeded_s[1] > fault.outage.start_s:
        # The new instance may never have read the record.
        return f"{evidence}, after its new start", None
    if "0" in traffic.acks:
        return evidence, "with acks=0, the program can't know whether a write has arrived"
    return evidence, f"the program {done}"


def _explain_arrival(
    finding: Finding, fault: Fault | None, traffic: Traffic
) -> tuple[str, str | None]:
    assert finding.arrival is not None
    record = finding.record
    at_s = finding.arrival.at_s
    evidence = "it arrived again" if finding.kind == REPEATED else "it arrived after a later one"
    if at_s is None or fault is None:
        return evidence, None
    evidence += f" at {at_s:.1f} s"
    since_s = max(fault.outage.start_s, at_s - RETRY_S)
    if traffic.has_plain_writes and any(since_s <= each <= at_s for each in traffic.drop_times_s):
        cause = "the program retries writes without idempotence; set enable.idempotence=true"
        return f"{evidence}, after the answer to a write was lost", cause
    is_takeover = fault.outage.lane == PROGRAM_LANE and record.at_s <= _end_s(fault)
    if finding.kind == REORDERED or record.offset is None or not is_takeover:
        return evidence, None
    commit = traffic.first_commit_after(record.partition, record.offset)
    if traffic.transactional_ids or (commit is not None and commit.at_s < fault.outage.start_s):
        return evidence, None
    cause = "the program stores results and offsets apart; only a transaction joins them"
    return f"{evidence}, and its offset was not committed before the fault", cause


def describe_record(bad: BadRecord) -> Iterator[str]:
    """Yield the lines about one record."""
    source = f"written at {bad.at_s:.1f} s to {bad.input}" if bad.input else f"at {bad.at_s:.1f} s"
    yield f"{bad.kind}: id {bad.id}, {source}"
    yield f"  fault: {bad.fault or 'none was in progress'}"
    yield f"  evidence: {bad.evidence}"
    if bad.cause is not None:
        yield f"  cause: {bad.cause}"
