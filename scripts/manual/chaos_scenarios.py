"""The reference of the scenario files of chaos runs."""

from __future__ import annotations

import inspect
from collections.abc import Mapping

from manual.markdown import table
from raftlog.ops.chaos.cluster import OWN_SETTINGS
from raftlog.ops.chaos.expectations import EXPECTATIONS
from raftlog.ops.chaos.roles import LEADER_OF, LEADER_OF_TOPIC, PARTITIONS, ROLES
from raftlog.ops.chaos.scenario import ACTIONS, REPAIRS
from raftlog.ops.chaos.scenario_files import keys_of, load_all
from raftlog.ops.chaos.scenario_keys import Key


def keys(described: Mapping[str, Key]) -> str:
    rows = [(f"`{name}`", key.values.description, key.meaning) for name, key in described.items()]
    return table(("key", "value", "meaning"), rows)


def actions() -> str:
    """Describe each action by the first paragraph of its docstring."""
    rows = []
    for name, method in ACTIONS.items():
        summary, *_ = (inspect.getdoc(method) or "").split("\n\n")
        assert summary, f"the action {name} has no docstring"
        label = f"`{name}` (repair)" if name in REPAIRS else f"`{name}`"
        rows.append((label, ", ".join(map(_parameter, keys_of(name).values())), summary))
    return table(("action", "keys", "what it does"), rows)


def _parameter(parameter: inspect.Parameter) -> str:
    if parameter.default is parameter.empty:
        return f"`{parameter.name}` (required)"
    if not parameter.default:
        return f"`{parameter.name}`"
    default = str(parameter.default).removesuffix(".0")
    return f"`{parameter.name}` (default `{default}`)"


def roles() -> str:
    rows = [(f"`{name}`", role.meaning) for name, role in ROLES.items()]
    rows.insert(1, (f"`{LEADER_OF}N`", f"The leader of partition N, from 0 to {PARTITIONS - 1}."))
    rows.insert(
        2, (f"`{LEADER_OF_TOPIC}TOPIC`", "The node that leads most partitions of this topic.")
    )
    return table(("role", "nodes"), rows)


def expectations() -> str:
    rows = [(f"`{name}`", each.meaning) for name, each in EXPECTATIONS.items()]
    return table(("expectation", "what must happen"), rows)


def own_settings() -> str:
    return ", ".join(f"`{name}`" for name in sorted(OWN_SETTINGS)) + "\n"


def built_in() -> str:
    rows = []
    for name, scenario in load_all().items():
        holders = (scenario, *scenario.parts, *scenario.all_steps)
        expected = {each for holder in holders for each in holder.expect}
        names = ", ".join(f"`{each}`" for each in EXPECTATIONS if each in expected)
        rows.append((f"`{name}`", scenario.title, names))
    return table(("scenario", "fault", "expects"), rows)
