"""Spells literals as PostgreSQL prints their values, so that equal values have equal texts."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from decimal import Decimal
from ipaddress import ip_interface
from typing import Final
from uuid import UUID

from ...query_uses import constant_of
from ..text import quoted_string
from .editor import Editor, Value


def _cidr(text: str) -> str:
    address = ip_interface(text)
    if mapped := getattr(address, "ipv4_mapped", None):  # Older Pythons print it in hex.
        return f"::ffff:{mapped}/{address.network.prefixlen}"
    return str(address)


def _jsonb(value: object) -> str:
    if isinstance(value, dict):
        keys = sorted(value, key=lambda key: (len(key.encode()), key))
        return "{" + ", ".join(f"{_jsonb(key)}: {_jsonb(value[key])}" for key in keys) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(_jsonb, value))}]"
    return f"{value:f}" if isinstance(value, Decimal) else json.dumps(value, ensure_ascii=False)


SPELLINGS: Final[Mapping[str, Callable[[str], str]]] = {
    "uuid": lambda text: str(UUID(text)),
    "cidr": _cidr,
    "inet": lambda text: _cidr(text).removesuffix("/128" if ":" in text else "/32"),
    "macaddr": lambda text: bytes.fromhex(re.sub("[-:.]", "", text)).hex(":"),
    "jsonb": lambda text: _jsonb(json.loads(text, parse_float=Decimal)),
}


def respell(editor: Editor, values: Sequence[Value]) -> None:
    """Edit the literals among the operands of a comparison."""
    column = next((each for each in values if each.meaning.name in SPELLINGS), None)
    if column is None:
        return
    for value in values:
        if written := constant_of(value.node, "STRING"):
            with suppress(ValueError):  # A literal that is no such value stays text.
                if (printed := SPELLINGS[column.meaning.name](written)) != written:
                    editor.replace(value.node, quoted_string(printed), column)
