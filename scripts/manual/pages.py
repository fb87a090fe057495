"""The parts of the manual that are generated from the code: `scripts/pages` writes them."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from benchmarks import sizing_page

from manual import (
    chaos_scenarios,
    commands,
    comparison_summary,
    fault_summary,
    known_uses,
    metrics,
    problem_codes,
    python_names,
)
from manual.markdown import between, table
from raftlog.base.config import client_metrics, group, ignored, kafka_defaults, node, topic
from raftlog.base.config.types import REQUIRED, ConfigKey, SettingKey, UpdateMode, text_of
from raftlog.base.protocol.apis import api_name
from raftlog.node.server.apis import APIS
from raftlog.node.server.dispatch.api import Api, Listeners
from raftlog.ops.chaos import scenario_keys

DOCS: Final = Path(__file__).resolve().parents[2] / "raftlog" / "docs"
README: Final = "../../README.md"
BENCHMARKS: Final = "reference/benchmarks.md"
MODES: Final = {
    UpdateMode.READ_ONLY: "",
    UpdateMode.PER_BROKER: "broker",
    UpdateMode.CLUSTER_WIDE: "all brokers",
}


def default_of(key: ConfigKey) -> str:
    if key.default is REQUIRED:
        return "required"
    text = text_of(key.default)
    return f"`{text}`" if text else ""


def values_of(key: ConfigKey) -> str:
    """Return the type of a config, and the limits of its values."""
    if key.one_of is not None:
        return ", ".join(f"`{value}`" for value in key.one_of if value)
    limits = [f"at least {key.minimum}"] * (key.minimum is not None) + [
        f"at most {key.maximum}"
    ] * (key.maximum is not None)
    return ", ".join((key.type.name.lower(), *limits))


def configs(keys: Mapping[str, ConfigKey]) -> str:
    rows = [
        (f"`{name}`", default_of(key), values_of(key), key.doc)
        for name, key in sorted(keys.items())
    ]
    return table(("name", "default", "values", "meaning"), rows)


def settings(keys: Mapping[str, SettingKey]) -> str:
    rows = [
        (f"`{name}`", default_of(key), values_of(key), MODES[key.mode], key.doc)
        for name, key in sorted(keys.items())
    ]
    return table(("name", "default", "values", "change at run time", "meaning"), rows)


def different_defaults(defaults: Mapping[str, kafka_defaults.KafkaDefault]) -> str:
    rows = [
        (f"`{name}`", default_of(node.KEYS[name]), f"`{value}`" if value else "none", reason)
        for name, (value, reason) in defaults.items()
    ]
    return table(("setting", "raftlog", "Kafka", "reason"), rows)


def topic_configs() -> str:
    """Return the configs of topics, with the setting that gives the default of each."""
    rows = [
        (
            f"`{name}`",
            f"`{key.synonyms[0].setting}`" if key.synonyms else default_of(key),
            values_of(key),
            key.doc,
        )
        for name, key in sorted(topic.KEYS.items())
    ]
    return table(("name", "default", "values", "meaning"), rows)


def versions(api: Api) -> str:
    low, high = api.versions
    return str(low) if low == high else f"{low}-{high}"


def apis() -> str:
    """Return the APIs that brokers and controllers serve."""
    rows = [
        (
            str(int(api.key)),
            api_name(api.key),
            *(versions(api) if api.is_served_on(each) else "" for each in Listeners),
            api.differs,
        )
        for api in sorted(APIS, key=lambda api: api.key)
        if api.is_advertised
    ]
    return table(("key", "API", "brokers", "controllers", "difference from Kafka"), rows)


def benchmarks_page() -> str:
    return (DOCS / BENCHMARKS).read_text(encoding="utf-8")


GENERATED: Final = {
    "reference/configuration.md": {
        "settings": lambda: settings(node.KEYS),
        "topics": topic_configs,
        "groups": lambda: configs(group.KEYS),
        "client-metrics": lambda: configs(client_metrics.KEYS),
        "ignored": lambda: "".join(f"`{name}`\n" for name in sorted(ignored.NAMES)),
    },
    "reference/compatibility.md": {
        "safe-defaults": lambda: different_defaults(kafka_defaults.FOR_SAFETY),
        "other-defaults": lambda: different_defaults(kafka_defaults.FOR_SPEED_AND_EASE),
        "apis": apis,
    },
    "reference/commands.md": {
        "overview": commands.overview,
        "common": commands.common_options,
        "commands": commands.sections,
    },
    "reference/chaos-scenarios.md": {
        "file": lambda: chaos_scenarios.keys(
            {**scenario_keys.FILE_KEYS, **scenario_keys.ROUND_KEYS}
        ),
        "part": lambda: chaos_scenarios.keys(scenario_keys.PART_KEYS),
        "program": lambda: chaos_scenarios.keys(scenario_keys.PROGRAM_KEYS),
        "step": lambda: chaos_scenarios.keys(scenario_keys.STEP_KEYS),
        "actions": chaos_scenarios.actions,
        "action-keys": lambda: chaos_scenarios.keys(scenario_keys.ACTION_KEYS),
        "roles": chaos_scenarios.roles,
        "expectations": chaos_scenarios.expectations,
        "own-settings": chaos_scenarios.own_settings,
        "built-in": chaos_scenarios.built_in,
    },
    "reference/metrics.md": {"metrics": metrics.metrics, "alerts": metrics.alerts},
    "reference/problem-codes.md": {"causes": problem_codes.causes, "checks": problem_codes.checks},
    "reference/python.md": {"library": python_names.library, "testing": python_names.test_kit},
    "reference/postgres-sql.md": {"uses": known_uses.uses, "words": known_uses.words},
    "operating/sizing.md": {
        "examples": sizing_page.current_examples,
        "formula": sizing_page.formula,
    },
    README: {
        comparison_summary.HEADLINES_MARKER: lambda: comparison_summary.headlines(
            benchmarks_page()
        ),
        fault_summary.MARKER: lambda: fault_summary.faults(benchmarks_page()),
        comparison_summary.MARKER: lambda: comparison_summary.speeds(benchmarks_page()),
    },
}


def current(name: str) -> str:
    """Return a page with its generated parts as they should be."""
    text = (DOCS / name).read_text(encoding="utf-8")
    for marker, generate in GENERATED[name].items():
        text = between(text, marker, generate())
    return text


if __name__ == "__main__":
    for page in GENERATED:
        (DOCS / page).write_text(current(page), encoding="utf-8")
