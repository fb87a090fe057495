"""Checks requests that alter configs, and works out the new values.

Both the broker that gets a request and the active controller use this. The controller decides in
`configs.py`.
Source: Kafka's ConfigAdminManager, DynamicBrokerConfig and ConfigurationControlManager; KIP-339,
KIP-226.
"""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from raftlog.base.config.node import key_of
from raftlog.base.config.types import ConfigKey, ConfigType, SettingKey, UpdateMode, text_of
from raftlog.base.errors import ApiError, InvalidConfig, InvalidRequest
from raftlog.base.ids import is_hidden_config
from raftlog.base.protocol.error_phrases import UNKNOWN_BROKER_CONFIG
from raftlog.base.text.lists import join_list, split_paths
from raftlog.node.core.metadata.configs import UNCHOSEN

type Changes = Mapping[str, str | None]
"""New values by config name, or None for a config that is deleted."""

NODE_ID_DIGITS_MAX: Final = 10


class Operation(enum.IntEnum):
    """The change of one config. APPEND and SUBTRACT are for lists."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


def problems_of(resources: Sequence[Any], *, incremental: bool) -> Iterator[ApiError | None]:
    """Yield an error or None for each resource.

    Duplicate resources, duplicate configs and missing values are errors.
    """
    counts = Counter((resource.resource_type, resource.resource_name) for resource in resources)
    for resource in resources:
        names = [config.name for config in resource.configs]
        valued = [
            config
            for config in resource.configs
            if not (incremental and config.config_operation == Operation.DELETE)
        ]
        nulls = [config.name for config in valued if config.value is None]
        if counts[resource.resource_type, resource.resource_name] > 1:
            yield InvalidRequest("Each resource must appear at most once.")
        elif len(set(names)) != len(names):
            yield InvalidRequest("Error due to duplicate config keys")
        elif nulls:
            yield InvalidRequest(f"Null value not supported for : {', '.join(nulls)}")
        else:
            yield None


def changes_of(
    resource: Any, present: Mapping[str, str], keys: Mapping[str, ConfigKey], *, incremental: bool
) -> dict[str, str | None]:
    """Return the new value of each config of the resource.

    If the request is not incremental, it deletes configs that it does not name.

    Raises InvalidRequest for an unknown operation, and InvalidConfig for APPEND or SUBTRACT on a
    config that is not a list.
    """
    if not incremental:
        # Some configs are hidden from clients, so a request can't repeat them.
        replaced = (
            name
            for name, value in present.items()
            if not is_hidden_config(name) and UNCHOSEN.get(name) != value
        )
        return {
            **dict.fromkeys(replaced),
            **{config.name: config.value for config in resource.configs},
        }
    return {
        config.name: _changed(config, present.get(config.name), keys) for config in resource.configs
    }


def _changed(config: Any, present: str | None, keys: Mapping[str, ConfigKey]) -> str | None:
    try:
        operation = Operation(config.config_operation)
    except ValueError:
        raise InvalidRequest(f"Unknown operations type {config.config_operation}") from None
    if operation is Operation.DELETE:
        return None
    value: str = config.value
    if operation is Operation.SET:
        return value
    key = keys.get(config.name)
    if key is None or key.type is not ConfigType.LIST:
        raise InvalidConfig(
            f"Can't {operation.name} to key {config.name} because its type is not LIST."
        )
    parts = _parts(text_of(key.default) if present is None else present)
    if operation is Operation.APPEND:
        parts += [part for part in dict.fromkeys(_parts(value)) if part not in parts]
    else:
        gone = _parts(value)
        parts = [part for part in parts if part not in gone]
    return join_list(parts)


def _parts(text: str | None) -> list[str]:
    return split_paths(text or "")


def check_broker_changes(changes: Changes, *, per_broker: bool) -> None:
    """Check that a broker can apply these values at run time.

    `per_broker` is False if they are for all brokers.

    Raises InvalidRequest for an invalid value and for a setting that needs a restart, as Kafka
    does. Raises InvalidConfig for an unknown name, which Kafka would store.
    """
    given = {name: text for name, text in changes.items() if text is not None}
    unknown = [name for name in given if key_of(name) is None]
    if unknown:
        raise InvalidConfig(f"{UNKNOWN_BROKER_CONFIG} name: {unknown[0]}")
    check_known_broker_changes(given, per_broker=per_broker)


def check_known_broker_changes(changes: Changes, *, per_broker: bool) -> None:
    """Like `check_broker_changes`, but accept unknown names.

    An Apache Kafka broker that forwards the request has more settings than raftlog.
    """
    known = [
        (key, text)
        for name, text in changes.items()
        if text is not None and (key := key_of(name)) is not None
    ]
    _refuse(known, UpdateMode.READ_ONLY, "Cannot update these configs dynamically")
    for key, text in known:
        try:
            key.parse(text)
        except InvalidConfig as error:
            raise InvalidRequest(str(error)) from None
    if not per_broker:
        _refuse(
            known,
            UpdateMode.PER_BROKER,
            "Cannot update these configs at default cluster level, broker id must be specified",
        )


def _refuse(changes: Iterable[tuple[SettingKey, str]], mode: UpdateMode, problem: str) -> None:
    names = [key.name for key, _ in changes if key.mode is mode]
    if names:
        raise InvalidRequest(f"{problem}: [{', '.join(names)}]")


def node_id_of(resource_name: str) -> int:
    """Return the node id that a broker resource names. Raises InvalidRequest."""
    digits = resource_name.removeprefix("-")
    if not (
        digits.isascii()
        and digits.isdigit()
        and len(digits) <= NODE_ID_DIGITS_MAX
        and str(int(resource_name)) == resource_name
    ):
        raise InvalidRequest(f"Node id must be an integer, but it is: {resource_name}")
    return int(resource_name)
