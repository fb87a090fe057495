"""The log levels of this process, as configs of the resource type BROKER_LOGGER (KIP-412).

Changes are lost when the process ends. Kafka's level names map to Python's levels; TRACE is below
DEBUG.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import Any, Final

from raftlog.base.errors import InvalidConfig, InvalidRequest
from raftlog.base.ids import NodeId
from raftlog.node.core.controller.config_changes import Operation, node_id_of

ROOT: Final = "root"
LEVELS: Final[Mapping[str, int]] = {
    "TRACE": logging.DEBUG // 2,
    "DEBUG": logging.DEBUG,
    "INFO": logging.INFO,
    "WARN": logging.WARNING,
    "ERROR": logging.ERROR,
    "FATAL": logging.CRITICAL,
}


def check_node(name: str, node_id: NodeId) -> None:
    """Raise InvalidRequest if the resource is another node."""
    if node_id_of(name) != node_id:
        raise InvalidRequest(f"Unexpected node id. Expected {node_id}, but received {name}")


def described() -> dict[str, str]:
    """Return the level of each logger by name, the root logger first."""
    return {
        ROOT: _level_name(logging.root),
        **{
            name: _level_name(logging.getLogger(name))
            for name in sorted(logging.root.manager.loggerDict)
        },
    }


def _level_name(logger: logging.Logger) -> str:
    """Return the name of the highest of LEVELS that is not above the logger's level."""
    level = max(logger.getEffectiveLevel(), LEVELS["TRACE"])
    _, name = max((value, name) for name, value in LEVELS.items() if value <= level)
    return name


def alter(changes: Sequence[Any], *, validate_only: bool) -> None:
    """Set or delete levels, all or none. A logger without a level has that of its parent.

    Raises InvalidConfig for an unknown logger or level, and InvalidRequest for an operation that
    loggers do not have.
    """
    known = described()
    for change in changes:
        _check(change, known)
    if validate_only:
        return
    for change in changes:
        level = LEVELS[change.value] if change.config_operation == Operation.SET else logging.NOTSET
        logger = logging.root if change.name == ROOT else logging.getLogger(change.name)
        logger.setLevel(level)


def _check(change: Any, known: Mapping[str, str]) -> None:
    if change.config_operation not in (Operation.SET, Operation.DELETE):
        raise InvalidRequest(
            f"{_operation(change.config_operation)} is not allowed for the BROKER_LOGGER resource"
        )
    if change.name not in known:
        raise InvalidConfig(f"Logger {change.name} does not exist!")
    if change.config_operation == Operation.DELETE:
        if change.name == ROOT:
            raise InvalidRequest("Removing the log level of the root logger is not allowed")
    elif change.value not in LEVELS:
        raise InvalidConfig(
            f"Cannot set the log level of {change.name} to {change.value} as it is not a "
            "supported log level. "
            f"Valid log levels are {', '.join(sorted(LEVELS))}"
        )


def _operation(code: int) -> str:
    try:
        return f"{Operation(code).name} operation"
    except ValueError:
        return f"Unknown operation type {code}"
