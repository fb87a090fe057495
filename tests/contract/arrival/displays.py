"""What `doctor`, `jobs`, the map and the metrics say. Each runs as its command does for a user."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from typing import Final, NamedTuple

from prometheus_client.parser import text_string_to_metric_families
from raftlog_cli.main import run

from raftlog.ops.local.ports import free_ports
from tests.contract import programs
from tests.waiting import WAIT_S

from .pipeline import STEPS, Pipeline

TIMEOUT_S: Final = WAIT_S / 6
BOX: Final = re.compile(r'<a id="(job|group)-([^"]+)"[^>]*? class="([^"]*)"')
FINDING: Final = re.compile(r"^(?:WARNING|PROBLEM).*", re.MULTILINE)
VERDICT: Final = re.compile(r'<section id="verdict".*?</section>', re.DOTALL)


class Said(NamedTuple):
    text: str
    named: set[str]  # The jobs and groups with a problem or a warning.
    # False if the rest is not as on a healthy pipeline, for example because a stage is unknown.
    is_green: bool = True
    first: set[str] | None = None  # Where it says to look first. Only the map does.


class Displays:
    def __init__(self, pipeline: Pipeline) -> None:
        self._pipeline = pipeline
        self._options = ["-b", pipeline.site.servers, f"--timeout={TIMEOUT_S}"]
        self._console_port = self._serve("console", "--no-open")
        self._metrics_port = self._serve("metrics", "jobs")
        # The cheapest comes first.
        self.all: Mapping[str, Callable[[], Said]] = {
            "the metrics": self._metrics,
            "jobs": self._jobs,
            "doctor": self._doctor,
            "the map": self._map,
        }

    def _serve(self, *words: str) -> int:
        (port,) = free_ports(1)
        self._pipeline.start(words[0], partial(run, [*words, f"--port={port}", *self._options]))
        return port

    def _run(self, *words: str) -> tuple[int | None, str]:
        output = self._pipeline.directory / "output"
        program = partial(programs.command_into, output, *self._options, *words)
        status = self._pipeline.start("commands", program).wait()
        return status, output.read_text(encoding="utf-8")

    def _doctor(self) -> Said:
        status, output = self._run("doctor", "--json")
        found = json.loads(output)
        named = _readers(name for each in found["findings"] for name in each["subjects"])
        assert status or not named, f"the exit status is 0: {output}"
        lines = [
            f"{each['code']}: {each['finding']}. {each['meaning']}" for each in found["findings"]
        ]
        skipped = {each["check"] for each in found["skipped"]}
        lines.append(f"skipped: {found['skipped']}")
        return Said("\n".join(lines), named, is_green=skipped.isdisjoint(("jobs", "queues")))

    def _jobs(self) -> Said:
        jobs = {f"job {each['name']}": each for each in json.loads(self._run("jobs", "--json")[1])}
        health = {step: job["health"] for step, job in jobs.items()}
        named = {step for step in jobs if health[step] in ("warning", "problem")}
        assert named == {step for step in jobs if jobs[step]["problems"]}, jobs
        _, text = self._run("jobs")  # Only the text has the workers.
        findings = "\n".join(FINDING.findall(text))  # A note is no finding.
        named |= {step for step in STEPS if step.startswith("group ") and step in findings}

        resting = self._pipeline.resting
        usual = {step: "good" for step in STEPS if step.startswith("job ")}
        is_green = health == usual | dict.fromkeys(resting, "idle")
        shows_what_waits = all(jobs[step]["lag_records"] for step in resting)
        return Said(f"{text}{health}", named, is_green=is_green and shows_what_waits)

    def _map(self) -> Said:
        page = _get(self._console_port, "/pipeline")
        styles = {f"{kind} {name}": set(style.split()) for kind, name, style in BOX.findall(page)}
        (verdict,) = VERDICT.findall(page)
        text = " ".join(re.sub(r"<[^>]*>", " ", verdict).split())
        is_calm = text.startswith("No stage reports a problem.")
        return Said(
            f"{text}\n{styles}",
            {step for step in styles if styles[step] & {"warn", "bad"}},
            is_green=is_calm and STEPS.keys() <= styles.keys(),
            first={step for step in styles if "first" in styles[step]},
        )

    def _metrics(self) -> Said:
        problems = [
            sample.labels
            for family in text_string_to_metric_families(_get(self._metrics_port, "/metrics"))
            for sample in family.samples
            if sample.name == "raftlog_problem" and sample.value
        ]
        return Said(str(problems), _readers(each["subject"] for each in problems))


def _readers(subjects: Iterable[str]) -> set[str]:
    """Leave out the findings about the machine, such as its free space."""
    return {each for each in subjects if each.startswith(("job ", "group "))}


def _get(port: int, path: str) -> str:
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        body = response.read().decode()
    assert response.status == 200, body
    return body
