"""Numbers as options and arguments: how people write them, and how large they may be."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any, Final

import typer

from raftlog.base.text.numbers import plain_number
from raftlog.base.text.times import parse_duration

SECONDS: Final = "SECONDS"  # The metavar of options that take seconds.
NUMBER_TYPES: Final = ("int", "int range", "float", "float range")
# The sizes of numbers in bits, by parameter name. All others have 32 bits, like most numbers in
# Kafka's protocol. Some of these numbers are never sent to a broker.
BITS: Final = {
    "replication_factor": 16,
    **dict.fromkeys(
        ("to_offset", "start_offset", "from_offset", "shift_by", "throttle_bytes", "count", "seed"),
        64,
    ),
}


def accept_plain_numbers(parameter: Any) -> None:
    """Let a numeric option accept thousands separators, and check its range.

    The number must fit the field of Kafka's protocol, see BITS. Other parameters are not changed.
    """
    if parameter.type.name not in NUMBER_TYPES:
        return
    parameter.type = copy.copy(parameter.type)
    convert: Callable[..., Any] = parameter.type.convert
    bound = 2 ** (BITS.get(parameter.name, 32) - 1)

    def checked(value: Any, param: Any, context: Any) -> Any:
        if parameter.nargs == -1 and "," in str(value):  # A list, such as the ids of nodes.
            advice = value.replace(",", " ")
            raise typer.BadParameter(f"{value!r} has a comma: write {advice}", context, param)
        try:
            read = parse_seconds if parameter.metavar == SECONDS else plain_number
            number = convert(read(value) if isinstance(value, str) else value, param, context)
        except ValueError as error:
            raise typer.BadParameter(str(error), context, param) from None
        if not -bound <= number < bound:
            raise typer.BadParameter(
                f"{value!r} is out of range: the maximum is {bound - 1}", context, param
            )
        return number

    parameter.type.convert = checked


def parse_seconds(text: str) -> float:
    """Parse seconds, which may also be written as `500ms` or `2m`. Raises typer.BadParameter."""
    number = text.strip()
    try:
        seconds = (
            parse_duration(number) / 1000
            if number[:1].isdigit() and number[-1].isalpha()
            else float(plain_number(number))
        )
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    if not 0 <= seconds < 2**31:  # This is also false for nan.
        raise typer.BadParameter(f"{text!r} is out of range")
    return seconds
