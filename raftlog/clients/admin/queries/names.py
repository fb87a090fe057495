"""Kafka's names for states and types, as users read and type them."""

from __future__ import annotations

import re
from collections.abc import Sequence

from raftlog.clients.connection.errors import InvalidArgument


def state_name(state: str) -> str:
    """Return `preparing rebalance` for Kafka's `PreparingRebalance`."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", " ", state).lower()


def kafka_names(given: Sequence[str] | None, known: tuple[str, ...], option: str) -> list[str]:
    """Return Kafka's spelling, such as `PreparingRebalance` for `preparing-rebalance`.

    Raises InvalidArgument.
    """
    by_letters = {name.lower(): name for name in known}
    found = []
    for text in given or ():
        letters = "".join(character for character in text.lower() if character.isalpha())
        if letters not in by_letters:
            raise InvalidArgument(
                f"{option} {text!r} is none of {', '.join(state_name(name) for name in known)}"
            )
        found.append(by_letters[letters])
    return found
