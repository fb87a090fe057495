"""PURE. Data contracts: Confluent's term for the metadata and the rules of a version.

A new version inherits them from the previous one. The registry stores rules for serializers, and
does not run them. Other registries may have stored any JSON here, so only the `check_…` functions
are strict.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Struct

VERSION_PROPERTY: Final = "confluent:version"
RESERVED_PROPERTY: Final = "confluent:reserved"  # A comma-separated list of field names.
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
    """The metadata and the rule set of a version.

    In a request, None means "as in the previous version", and an empty object means "none".
    """

    metadata: Any = None
    rule_set: Any = None

    def inherited(self, before: Contract, config: Mapping[str, Any]) -> Contract:
        """Inherit from the previous version, then apply the subject's defaults and overrides."""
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
        names = self.properties.get(RESERVED_PROPERTY, "").split(",")
        return {name.strip() for name in names} - {""}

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

    def matches(self, stored: Contract, version: int) -> bool:
        """True if this canonical contract is equivalent to the contract of a stored version.

        The version property is compared only if this contract has it.
        """
        named = self.properties.get(VERSION_PROPERTY)
        if named is not None and named != stored.properties.get(VERSION_PROPERTY, str(version)):
            return False
        own = self if named is None else self.without_version()
        return own == stored.canonical().without_version()

    def has_rule(self, kind: str) -> bool:
        return any(
            _object(rule).get("type") == kind
            for name in RULE_LISTS
            for rule in _list(_object(self.rule_set).get(name))
        )


def check_metadata(value: Any) -> None:
    """Raise ValueError if the value is not valid metadata."""
    _check_depth(value)
    msgspec.convert(value, _Metadata)


def check_rules(value: Any) -> None:
    """Raise ValueError if the value is not a valid rule set."""
    _check_depth(value)
    for rules in msgspec.structs.astuple(msgspec.convert(value, _RuleSet)):
        names = [rule.get("name") for rule in rules or ()]
        all_named = all(name and isinstance(name, str) for name in names)
        if not all_named or len(set(names)) < len(names):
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
    """Merge metadata; later layers override earlier ones.

    The result is sorted, and has no empty parts.
    """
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
    """Merge rule sets. A rule replaces an earlier one with the same name."""
    merged: dict[str, Any] = {}
    for layer in layers:
        for name, value in _object(layer).items():
            if name in RULE_LISTS:
                rules = [
                    {field: given for field, given in _object(rule).items() if given is not None}
                    for rule in _list(value)
                ]
                replaced = {_text(rule.get("name")) for rule in rules}
                earlier = merged.get(name, ())
                kept = [rule for rule in earlier if _text(rule.get("name")) not in replaced]
                value = kept + rules
            if value:
                merged[name] = value
    return merged or None


def _object(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else []


def _text(value: Any) -> str:
    return value if isinstance(value, str) else msgspec.json.encode(value).decode()
