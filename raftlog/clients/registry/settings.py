"""PURE. The settings (`/config`) and modes (`/mode`) of subjects and contexts.

This module validates changes, and finds the values that apply to a subject.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from raftlog.clients.registry import errors
from raftlog.clients.registry.contexts import (
    GLOBAL,
    context_of,
    is_context,
    qualified,
    scopes,
    without_default_context,
)
from raftlog.clients.registry.contracts import check_metadata, check_rules
from raftlog.clients.registry.errors import RegistryError
from raftlog.clients.registry.formats.compatibility import Level
from raftlog.clients.registry.records import CONFIG, MODE
from raftlog.clients.registry.state import State

LEVEL: Final = "compatibilityLevel"
LEVEL_DEFAULT: Final = {LEVEL: Level.BACKWARD.value}
MODE_DEFAULT: Final = {"mode": "READWRITE"}
IMPORT: Final = "IMPORT"
OVERRIDE: Final = "READONLY_OVERRIDE"
MODES: Final = ("READWRITE", "READONLY", OVERRIDE, IMPORT)
POLICIES: Final = ("STRICT",)  # Confluent also has LENIENT and LOGICAL.
DEFAULTS: Final = ("defaultMetadata", "overrideMetadata", "defaultRuleSet", "overrideRuleSet")

# The type of each setting, and an optional further check. `alias` has an effect only on a subject;
# the others also on a context.
SETTINGS: Final[Mapping[str, tuple[type, Callable[[Any], None] | None]]] = {
    LEVEL: (str, None),
    "compatibilityPolicy": (str, None),
    "compatibilityGroup": (str, None),
    "alias": (str, None),
    "normalize": (bool, None),
    "validateFields": (bool, None),
    "validateNewSchemas": (bool, None),
    "defaultMetadata": (dict, check_metadata),
    "overrideMetadata": (dict, check_metadata),
    "defaultRuleSet": (dict, check_rules),
    "overrideRuleSet": (dict, check_rules),
}
CHOICES: Final[Mapping[str, tuple[str, ...]]] = {
    LEVEL: tuple(Level.__members__),
    "compatibilityPolicy": POLICIES,
}
TYPES: Final = {str: "a string", bool: "true or false", dict: "an object"}
UNSUPPORTED: Final = {  # Settings of Confluent's registry, with the reason why they have no effect.
    "validateRules": "this registry stores rules, and does not check them",
    "aliasForDeks": "this registry has no encryption keys",
}


def unknown_settings(given: Mapping[str, Any]) -> list[str]:
    """Return the settings of a request that ask for a feature that this registry lacks."""
    unknown = []
    for name, value in given.items():
        is_known = name in SETTINGS or name == "compatibility"
        is_off = value is None or (name in UNSUPPORTED and not value)
        if not is_known and not is_off:
            unknown.append(name)
    return unknown


def checked_changes(given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the changes of a request as they are stored.

    None removes a setting. Raises RegistryError.

    Unknown settings are left out, as in Confluent's registry. A request that has only such settings
    is refused.
    """
    unknown = unknown_settings(given)
    if unknown and len(unknown) == sum(value is not None for value in given.values()):
        reason = UNSUPPORTED.get(unknown[0], f"known are compatibility, {', '.join(SETTINGS)}")
        raise RegistryError(
            errors.INVALID_ENTITY, f"The setting {unknown[0]!r} would have no effect: {reason}"
        )
    changes: dict[str, Any] = {}
    for name, value in given.items():
        if name not in SETTINGS and name != "compatibility":
            changes[name] = None  # Earlier releases stored any name.
        elif name not in ("compatibility", LEVEL):
            changes[name] = None if value is None else _checked(name, value)
        elif value is not None and (name == "compatibility" or LEVEL not in changes):
            # Some clients send null for "unchanged".
            changes[LEVEL] = _checked(LEVEL, value)
    return changes


def _checked(name: str, value: Any) -> Any:
    kind, check = SETTINGS[name]
    if name in CHOICES:
        if not isinstance(value, str) or value.upper() not in CHOICES[name]:
            what = (
                "Invalid compatibility level"
                if name == LEVEL
                else "This registry does not have the compatibility policy"
            )
            raise RegistryError(
                errors.INVALID_LEVEL,
                f"{what} {value!r}. Valid values are {', '.join(CHOICES[name]).lower()}",
            )
        return value.upper()
    if kind is bool and value in ("true", "false"):
        return value == "true"
    try:
        if not isinstance(value, kind):
            raise ValueError(f"it must be {TYPES[kind]}")
        if check is not None:
            check(value)
    except ValueError as error:
        raise RegistryError(
            errors.INVALID_RULES if check is check_rules else errors.INVALID_ENTITY,
            f"Invalid {name}: {error}",
        ) from None
    return value


def config_of(state: State, subject: str | None) -> dict[str, Any]:
    """Return the settings that apply to a subject or context.

    Stored values that are not valid are left out.
    """
    found: dict[str, Any] = dict(LEVEL_DEFAULT)
    for scope in reversed(scopes(subject)):
        for name, value in (state.settings(CONFIG, scope) or {}).items():
            is_inherited_alias = name == "alias" and scope != subject
            if _is_valid(name, value) and name != "subject" and not is_inherited_alias:
                found[name] = value
    return found


def _is_valid(name: str, value: Any) -> bool:
    """True if a stored value fits its setting, or if the setting is unknown."""
    if name not in SETTINGS:
        return True
    kind, _ = SETTINGS[name]
    return isinstance(value, kind) and value in CHOICES.get(name, (value,))


def mode_of(state: State, subject: str | None) -> str:
    """Return the mode of the innermost scope that has one. A global READONLY_OVERRIDE wins."""
    modes = {scope: (state.settings(MODE, scope) or {}).get("mode") for scope in scopes(subject)}
    if OVERRIDE in (modes[None], modes[GLOBAL]):
        return OVERRIDE
    return next((mode for mode in modes.values() if isinstance(mode, str)), MODE_DEFAULT["mode"])


def check_writable(state: State, subject: str | None) -> None:
    """Raise RegistryError if a subject or context is in a read-only mode."""
    if mode_of(state, subject) in ("READONLY", OVERRIDE):
        raise RegistryError(
            errors.NOT_PERMITTED,
            f"Subject {subject} in context {context_of(subject)} is in read-only mode",
        )


def behind_alias(state: State, subject: str) -> str:
    """Return the subject that a name stands for: itself, unless it is an alias."""
    alias = None if is_context(subject) else (state.settings(CONFIG, subject) or {}).get("alias")
    if not alias or not isinstance(alias, str):
        return subject
    return without_default_context(qualified(context_of(subject), alias)) or subject
