"""The report of a chaos run: one HTML file with a summary, the timeline and the events."""

from __future__ import annotations

import html
import statistics
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from raftlog.base.text.display import counted

from .fleet import AIOKAFKA
from .outcome import Outcome
from .picture import picture
from .program.verdict import ProgramVerdict
from .summary import (
    LOSS_IS_EXPECTED,
    ONLY_THE_CLUSTER,
    WHY_ACKS_1_LOSES,
    describe_expected,
    describe_failure,
    describe_fault,
    describe_kinds,
    describe_latency,
    describe_losses,
    describe_pause,
    describe_round,
)
from .timeline import Event, Resumption, Timeline

ANOMALIES_SHOWN_MAX: Final = 200
FAULTS_SUMMARIZED_MAX: Final = 3
SLOWER_THAN_PAUSE_S: Final = 0.5  # A larger difference is explained.
NOT_FREED: Final = (
    "The brokers can free only librdkafka's clients from a vanished machine. "
    "Those of aiokafka may wait for their timeouts, and have no limit."
)
OWN_WRITES: Final = (
    "The run also wrote records of its own. The writes and their pauses below are those, and not "
    "the program's."
)
STYLE: Final = """
body{font:15px/1.45 system-ui,sans-serif;margin:1.2em auto;padding:0 20px;max-width:1100px;\
color:#222;background:#fff}
h1{font-size:1.5em;margin:0 0 .4em}h2{font-size:1.1em;margin:1.2em 0 .3em}
.verdict{display:inline-block;padding:.1em .6em;border-radius:4px;color:#fff;font-weight:600}
.passed{background:#2e7d32}.failed{background:#b71c1c}
li{white-space:pre-wrap}table{border-collapse:collapse}\
td,th{padding:.2em .9em .2em 0;text-align:left;vertical-align:top;border-bottom:1px solid #ddd}
th,td.n,td.source{white-space:nowrap}td.n,th.n{text-align:right}code{font-size:.85em}
.summary{width:100%;margin-bottom:.4em}.summary th{width:8em}
.events{font-size:.9em}.run{font-weight:600}.source,p.note{color:#666}p.note{margin:.3em 0}
svg line{stroke:#ddd;stroke-width:.6}
svg text{font:12px system-ui,sans-serif;fill:#222;pointer-events:none}
svg .heading{font-weight:700}svg .note{fill:#666}svg .light{fill:#fff}
svg .middle{text-anchor:middle}svg .end{text-anchor:end}
svg .scale{text-anchor:end;font-size:10px;fill:#666}
"""


def write(path: Path, outcome: Outcome, *, title: str, seed: int) -> None:
    """Write the report. Raises OSError."""
    path.write_text(page(outcome, title=title, seed=seed), encoding="utf-8")


def page(outcome: Outcome, *, title: str, seed: int) -> str:
    verdict = "passed" if outcome.passed else "failed"
    counts = outcome.verdict
    facts = (
        f"{counts.operations:,} operations, {counts.sends_acknowledged:,} writes acknowledged, "
        f"{outcome.unsure:,} unsure, "
        f"{counts.records_read:,} records read; clients: {', '.join(outcome.libraries)}; "
        f"seed {seed}; {time.strftime('%Y-%m-%d %H:%M')}"
    )
    parts = [
        (
            f"<!doctype html><html lang='en'><meta charset='utf-8'><title>{html.escape(title)}: "
            f"{verdict}</title><style>{STYLE}</style>"
        ),
        f"<h1>{html.escape(title)} <span class='verdict {verdict}'>{verdict}</span></h1>",
        "<table class='summary'>",
        *(
            f"<tr><th>{name}</th><td>{html.escape(text)}</td></tr>"
            for name, text in _summary(outcome)
        ),
        "</table>",
        *_problems(outcome),
        *(_bad_records(outcome.program) if outcome.program else ()),
        picture(outcome.timeline),
        *(_anomalies(outcome) if counts.anomalies else ()),
        *_resumptions(outcome.timeline),
        *_events(outcome.timeline),
        *(() if counts.anomalies else _anomalies(outcome)),
        *_settings(outcome),
        f"<p class='note'>{html.escape(facts)}</p></html>",
    ]
    return "\n".join(parts)


def _summary(outcome: Outcome) -> Iterator[tuple[str, str]]:
    """Yield the subject and the sentences of each row. Of many rounds, they describe the worst."""
    timeline = outcome.timeline
    rounds = timeline.resumptions
    if not outcome.passed:
        yield "Why it failed", _sentence(describe_failure(outcome))
    if outcome.program is not None:
        # These are not capitalized, because some begin with a name, such as acks=all.
        yield from ((name.capitalize(), text) for name, text in outcome.program.summary())
        yield "The cluster", f"{OWN_WRITES} {_sentence(describe_losses(outcome.verdict))}"
        return
    yield "Checked", _sentence(ONLY_THE_CLUSTER)
    if rounds:
        worst = max(rounds, key=_badness)
        if len(rounds) > 1:
            which = "had the longest pause" if worst.in_time else "missed its limit"
            number = rounds.index(worst) + 1
            yield (
                "Rounds",
                f"This is round {number} of {len(rounds)}, {worst.scenario}. It {which}.",
            )
        yield from _fault_summary(timeline, worst)
        if expected := describe_expected(worst):
            yield "Expectations", _sentence(expected)
        yield "Writes", _sentence(describe_pause(worst))
        has_vanished = any(fault.outage.kind == "vanished" for fault in worst.faults)
        if has_vanished and AIOKAFKA in outcome.libraries:
            yield "Clients", NOT_FREED
    else:
        yield "What failed", "The run injected no fault."

    end_s = timeline.rounds_end_s or timeline.now_s()
    if latencies := timeline.latencies_between(timeline.rounds_start_s or 0.0, end_s):
        yield "Latency", _latency_summary(latencies, rounds)

    yield "Records", " ".join(map(_sentence, _record_summary(outcome)))


def _record_summary(outcome: Outcome) -> Iterator[str]:
    verdict = outcome.verdict
    yield describe_losses(verdict)
    if verdict.is_clean:
        yield "the check found no anomaly"
    else:
        yield f"the check found {describe_kinds(verdict.anomalies)}"
    if outcome.expects_loss and verdict.acks_all.lost:
        yield LOSS_IS_EXPECTED
    if verdict.has_tolerated_losses:
        yield WHY_ACKS_1_LOSES


def _latency_summary(latencies_s: Sequence[float], rounds: Sequence[Resumption]) -> str:
    slowest_s = max(latencies_s)
    median = describe_latency(statistics.median(latencies_s))
    text = f"The median write took {median}, and the slowest {describe_latency(slowest_s)}."
    if rounds and slowest_s > max(one.paused_s for one in rounds) + SLOWER_THAN_PAUSE_S:
        text += " That is longer than the pause, which ends when any producer succeeds."
    return text


def _badness(resumption: Resumption) -> tuple[bool, float]:
    return not resumption.in_time, resumption.paused_s


def _fault_summary(timeline: Timeline, resumption: Resumption) -> Iterator[tuple[str, str]]:
    for fault in resumption.faults[:FAULTS_SUMMARIZED_MAX]:
        account = describe_fault(timeline, fault)
        outage = fault.outage
        until = "" if outage.end_s is None else f" to {outage.end_s:.1f} s"
        when = f"The fault lasted from {outage.start_s:.1f} s{until}."
        yield "What failed", f"{_sentence(account.failed)} {when}"
        yield "Who took over", _sentence(account.takeover)
    if more := len(resumption.faults[FAULTS_SUMMARIZED_MAX:]):
        yield "Then", f"{counted(more, 'more fault')} followed in this round."


def _sentence(text: str) -> str:
    return f"{text[:1].upper()}{text[1:]}."


def _events(timeline: Timeline) -> Iterator[str]:
    yield "<h2>What happened</h2>"
    if timeline.no_history is not None:
        reason = html.escape(_sentence(timeline.no_history))
        yield f"<p class='note'>{reason} The lanes come from polling, so they may be late.</p>"
    events = timeline.all_events()
    start_s = timeline.rounds_start_s or 0.0
    if early := [event for event in events if event.at_s < start_s]:
        yield "<details><summary>The start of the cluster and the clients</summary>"
        yield from _event_table(early)
        yield "</details>"
    yield from _event_table(events[len(early) :])


def _event_table(events: Iterable[Event]) -> Iterator[str]:
    yield "<table class='events'>"
    for event in events:
        source, style = ("metadata log", "log") if event.is_from_log else ("chaos run", "run")
        yield (
            f"<tr><td class='n'>{event.at_s:.2f} s</td><td class='source'>{source}</td>"
            f"<td class='{style}'>{html.escape(event.text)}</td></tr>"
        )
    yield "</table>"


def _problems(outcome: Outcome) -> Iterator[str]:
    if outcome.problems:
        yield "<h2>Problems</h2><ul>"
        yield from (f"<li>{html.escape(problem)}</li>" for problem in outcome.problems)
        yield "</ul>"


def _bad_records(program: ProgramVerdict) -> Iterator[str]:
    if program.examples:
        yield "<h2>The first bad records of each fault</h2><table>"
        headings = ("kind", "id", "input", "at s", "fault", "evidence", "cause")
        yield f"<tr>{''.join(f'<th>{each}</th>' for each in headings)}</tr>"
        for bad in program.examples:
            cells = (str(each or "") for each in bad._replace(at_s=round(bad.at_s, 1)))
            yield f"<tr>{''.join(f'<td>{html.escape(each)}</td>' for each in cells)}</tr>"
        yield "</table>"
    if program.last_lines:
        yield "<details><summary>The last lines of the program</summary>"
        yield f"<pre>{html.escape('\n'.join(program.last_lines))}</pre></details>"


def _settings(outcome: Outcome) -> Iterator[str]:
    yield "<h2>Settings</h2>"
    if not outcome.tuned:
        yield "<p>Nodes and clients ran with their default settings.</p>"
        return
    yield "<p>These were tuned. With default settings, pauses may be longer.</p><ul>"
    yield from (f"<li>{html.escape(line)}</li>" for line in outcome.tuned)
    yield "</ul>"


def _resumptions(timeline: Timeline) -> Iterator[str]:
    if len(timeline.resumptions) < 2:  # The summary has all of a single round.
        return
    yield (
        "<h2>Time without writes</h2><table><tr><th>scenario</th><th class='n'>at s</th><th "
        "class='n'>took s</th><th class='n'>limit s</th>"
    )
    yield "<th class='n'>all in sync after s</th><th>what happened</th></tr>"
    for resumption in timeline.resumptions:
        took = "never" if resumption.took_s is None else f"{resumption.took_s:.2f}"
        if resumption.is_from_repair and resumption.took_s is not None:
            took += " after the repair"
        if resumption.is_of_pace and resumption.took_s is not None:
            took += " of slow writes"
        in_sync = "never" if resumption.in_sync_s is None else f"{resumption.in_sync_s:.1f}"
        yield (
            f"<tr><td>{html.escape(resumption.scenario)}</td>"
            f"<td class='n'>{resumption.at_s:.1f}</td><td class='n'>{took}</td>"
        )
        yield f"<td class='n'>{resumption.limit_s:g}</td><td class='n'>{in_sync}</td>"
        *faults, _ = describe_round(timeline, resumption)
        yield f"<td>{html.escape(' '.join(map(_sentence, faults)))}</td></tr>"
    yield "</table>"


def _anomalies(outcome: Outcome) -> Iterator[str]:
    found = outcome.verdict.anomalies
    yield f"<h2>Anomalies: {len(found) or 'none'}</h2>"
    if not found:
        return
    yield "<table><tr><th>kind</th><th>description</th><th>operations</th></tr>"
    for anomaly in found[:ANOMALIES_SHOWN_MAX]:
        proof = "<br>".join(
            f"<code>{html.escape(operation.describe())}</code>" for operation in anomaly.proof
        )
        yield (
            f"<tr><td>{anomaly.kind}</td><td>{html.escape(anomaly.message)}</td>"
            f"<td>{proof}</td></tr>"
        )
    yield "</table>"
    if len(found) > ANOMALIES_SHOWN_MAX:
        yield f"<p>and {len(found) - ANOMALIES_SHOWN_MAX} more</p>"
