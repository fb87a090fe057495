"""Reads scenarios from .toml files. A file is checked completely before a run starts."""

from __future__ import annotations

import inspect
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from importlib import resources
from pathlib import Path
from typing import Any, Final

from raftlog.base.text.decoding import NotText, read_text
from raftlog.base.text.names import quoted_with_hint
from raftlog.clients.connection.errors import ClientError, InvalidArgument, file_errors

from .expectations import LOSS
from .scenario import ACTIONS, Scenario, Step
from .scenario_checks import check_settings, check_steps
from .scenario_keys import (
    ACTION_KEYS,
    FILE_KEYS,
    PART_KEYS,
    PROGRAM_KEYS,
    ROUND_KEYS,
    STEP_KEYS,
    check_keys,
)

SCENARIO_SUFFIX: Final = ".toml"


def load_all() -> dict[str, Scenario]:
    """The built-in scenarios by name."""
    folder = resources.files(__package__) / "scenarios"
    found = sorted(
        (item for item in folder.iterdir() if item.name.endswith(SCENARIO_SUFFIX)),
        key=lambda item: item.name,
    )
    return {
        item.name.removesuffix(SCENARIO_SUFFIX): parse(item.read_text(encoding="utf-8"), item.name)
        for item in found
    }


def load(name: str) -> Scenario:
    """Load a scenario by its name or the path of its file. Raises InvalidArgument."""
    if name.lower().endswith(SCENARIO_SUFFIX):
        with file_errors(name, NotText):
            return parse(read_text(name), Path(name).name)
    scenarios = load_all()
    whole = scenarios["program"]
    for part in whole.parts:  # A verdict names these, so that one can be repeated alone.
        scenarios.setdefault(
            part.name, replace(whole, name=part.name, title=part.title, parts=(part,))
        )
    if name not in scenarios:
        raise InvalidArgument(
            f"no such scenario: {name!r}; the scenarios are {', '.join(scenarios)}"
        )
    return scenarios[name]


def parse(text: str, file_name: str) -> Scenario:
    """Parse and check the text of a scenario file. Raises ClientError."""
    try:
        scenario = _scenario(tomllib.loads(text), file_name.removesuffix(SCENARIO_SUFFIX))
        check_steps(scenario)
        check_settings(scenario)
    except ValueError as error:
        raise ClientError(
            f"scenario {file_name}: {error}; see `raftlog docs chaos-scenarios`"
        ) from None
    return scenario


def keys_of(action: str) -> Mapping[str, inspect.Parameter]:
    """Return the keys that a step with this action can have, besides those of all steps."""
    _, *parameters = inspect.signature(ACTIONS[action]).parameters.values()
    return {parameter.name: parameter for parameter in parameters}


@contextmanager
def _inside(place: str) -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise ValueError(f"{place}: {error}") from None


def _scenario(raw: dict[str, Any], name: str) -> Scenario:
    check_keys(raw, {**FILE_KEYS, **ROUND_KEYS}, required=("title", "writes_resume_within_s"))
    if raw.get("steps") and raw.get("parts"):
        raise ValueError(f"{name} has both steps and parts")
    with _inside("program"):
        check_keys(raw.get("program", {}), PROGRAM_KEYS, required=())
    inherited = {key: value for key, value in raw.items() if key in ROUND_KEYS}
    parts = []
    for number, part in enumerate(raw.get("parts", ()), 1):
        with _inside(f"part {number}"):
            parts.append(_part(part, inherited))
    settings = dict(_settings(raw.get("settings", {})))
    return _round({**raw, "name": name, "settings": settings, "parts": tuple(parts)})


def _part(raw: dict[str, Any], inherited: Mapping[str, Any]) -> Scenario:
    for key in raw:
        if key in FILE_KEYS and key not in PART_KEYS:
            raise ValueError(f"{key} applies to the whole scenario: put it before the parts")
    check_keys(raw, {**PART_KEYS, **ROUND_KEYS}, required=("name", "title"))
    _refuse_loss(raw)
    return _round({**inherited, **raw})


def _round(raw: dict[str, Any]) -> Scenario:
    steps = []
    for number, step in enumerate(raw.get("steps", ()), 1):
        with _inside(f"step {number}"):
            steps.append(_step(dict(step)))
    if not steps and not raw.get("parts"):
        raise ValueError(f"{raw['name']} has no steps")
    fields = {"about": "", **raw, "steps": tuple(steps), "expect": _names(raw.get("expect", ()))}
    return Scenario(**fields)


def _step(raw: dict[str, Any]) -> Step:
    action = raw.get("do")
    if action is None:
        raise ValueError("the key do is missing")
    if not isinstance(action, str) or action not in ACTIONS:
        raise ValueError(
            f"unknown action {quoted_with_hint(str(action), ACTIONS)}; "
            f"the actions are {', '.join(ACTIONS)}"
        )
    for key in raw:
        if key in (*FILE_KEYS, *ROUND_KEYS) and key not in STEP_KEYS:
            raise ValueError(f"{key} is no key of a step: put it before the first [[steps]]")

    parameters = keys_of(action)
    with _inside(action):
        check_keys(
            raw,
            {**STEP_KEYS, **{key: ACTION_KEYS[key] for key in parameters}},
            required=[key for key, each in parameters.items() if each.default is each.empty],
        )
    _refuse_loss(raw)
    arguments = {key: value for key, value in raw.items() if key in parameters}
    return Step(float(raw.get("after_s", 0)), action, arguments, _names(raw.get("expect", ())))


def _names(expect: str | list[str] | tuple[()]) -> tuple[str, ...]:
    return (expect,) if isinstance(expect, str) else tuple(expect)


def _refuse_loss(raw: Mapping[str, Any]) -> None:
    if LOSS in _names(raw.get("expect", ())):
        raise ValueError(
            f"only the whole scenario can expect {LOSS}: put it at the top of the file"
        )


def _settings(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield each setting as text. For TOML, a name with dots and without quotes is nested."""
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _settings(value, f"{prefix}{key}.")
        elif isinstance(value, list):
            yield prefix + key, ",".join(map(str, value))
        else:
            yield prefix + key, str(value).lower() if isinstance(value, bool) else str(value)
