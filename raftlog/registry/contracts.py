"""PURE.

The metadata and the rules of a version, which Confluent calls its data contract. A new version
inherits them from the one before.

The registry stores rules for serializers, and does not run them. Other registries may have stored
any JSON here, so only `check_…` is strict.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Struct

VERSION_PROPERTY: Final = "confluent:version"
RESERVED_PROPERTY: Final = "confluent:reserved"  # Names of fields, with commas.
RULE_LISTS: Final = ("migrationRules", "domainRules", "encodingRules")
DEPTH_MAX: Final = 20


class _Metadata(Struct):
    tags: dict[str, list[str]] | None = None
    properties: dict[str, str | bool | int | float] | None = None
    sensitive: list[str] | None = None


class _RuleSet(Struct, rename="camel"):
    migration_rules: list[dict[str, Any]] | None = None
    domain_rules: list[dict[str, Any]] | None = None
    encoding_rules: list[dict[str, Any]] | None = None


class Contract(NamedTuple):
    """In a request, None means "as in the version before", and an empty object means "none"."""

    metadata: Any = None
    rule_set: Any = None

    def inherited(self, before: Contract, config: Mapping[str, Any]) -> Contract:
        """Return the contract with what the version before has, and with the defaults and overrides
        of the subject.
        """
        metadata = before.metadata if self.metadata is None else self.metadata
        rule_set = before.rule_set if self.rule_set is None else self.rule_set
        return Contract(
            _merged_metadata(
                config.get("defaultMetadata"), metadata, config.get("overrideMetadata")
            ),
            _merged_rules(config.get("defaultRuleSet"), rule_set, config.get("overrideRuleSet")),
        )

    def canonical(self) -> Contract:
        """Return a form that is equal for contracts that mean the same."""
        return Contract(_merged_metadata(self.metadata), _merged_rules(self.rule_set))

    @property
    def properties(self) -> Mapping[str, str]:
        return {
            name: _text(value)
            for name, value in _object(_object(self.metadata).get("properties")).items()
        }

    @property
    def reserved_fields(self) -> set[str]:
        return {name.strip() for name in self.properties.get(RESERVED_PROPERTY, "").split(",")} - {
            ""
        }

    def with_version(self, version: int) -> Contract:
        return Contract(
            _merged_metadata(self.metadata, {"properties": {VERSION_PROPERTY: version}}),
            self.rule_set,
        )

    def without_version(self) -> Contract:
        properties = {
            name: value for name, value in self.properties.items() if name != VERSION_PROPERTY
        }
        return Contract(
            _merged_metadata({**_object(self.metadata), "properties": properties}), self.rule_set
        )

    def finds(self, stored: Contract, version: int) -> bool:
        """True if this canonical contract means that of a stored version.

        It need not name the version.
        """
        named = self.properties.get(VERSION_PROPERTY)
        if named is not None and named != stored.properties.get(VERSION_PROPERTY, str(version)):
            return False
        return (
            self if named is None else self.without_version()
        ) == stored.canonical().without_version()

    def has_rule(self, kind: str) -> bool:
        return any(
            _object(rule).get("type") == kind
            for name in RULE_LISTS
            for rule in _list(_object(self.rule_set).get(name))
        )


def check_metadata(value: Any) -> None:
    """Raises ValueError."""
    _check_depth(value)
    msgspec.convert(value, _Metadata)


def check_rules(value: Any) -> None:
    """Raises ValueError."""
    _check_depth(value)
    for rules in msgspec.structs.astuple(msgspec.convert(value, _RuleSet)):
        names = [rule.get("name") for rule in rules or ()]
        if not all(name and isinstance(name, str) for name in names) or len(set(names)) < len(
            names
        ):
            raise ValueError("each rule needs a name of its own")


def _check_depth(value: Any) -> None:
    level = [value]
    for _ in range(DEPTH_MAX):
        level = [
            inner
            for one in level
            for inner in (one.values() if isinstance(one, dict) else _list(one))
        ]
    if level:
        raise ValueError(f"it is nested more than {DEPTH_MAX} deep")


def _merged_metadata(*layers: Any) -> dict[str, Any] | None:
    """Later layers override earlier ones. The result is sorted, and has no empty parts."""
    parts = [_object(layer) for layer in layers if layer]
    if not parts:
        return None
    tags = {
        path: sorted(set(map(_text, _list(names))))
        for part in parts
        for path, names in _object(part.get("tags")).items()
    }
    properties = {
        name: _text(value)
        for part in parts
        for name, value in _object(part.get("properties")).items()
    }
    sensitive = {_text(name) for part in parts for name in _list(part.get("sensitive"))}
    known = {
        "tags": dict(sorted(tags.items())),
        "properties": dict(sorted(properties.items())),
        "sensitive": sorted(sensitive),
    }
    others = {name: value for part in parts for name, value in part.items() if name not in known}
    return {name: value for name, value in (known | others).items() if value} or None


def _merged_rules(*layers: Any) -> dict[str, Any] | None:
    """A rule replaces an earlier one with its name."""
    merged: dict[str, Any] = {}
    for layer in layers:
        for name, value in _object(layer).items():
            if name in RULE_LISTS:
                rules = [
                    {field: given for field, given in _object(rule).items() if given is not None}
                    for rule in _list(value)
                ]
                replaced = {_text(rule.get("name")) for rule in rules}
                value = [
                    rule for rule in merged.get(name, ()) if _text(rule.get("name")) not in replaced
                ] + rules
            if value:
                merged[name] = value
    return merged or None


def _object(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else []


def _text(value: Any) -> str:
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()
