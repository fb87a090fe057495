"""The records of `__transaction_state`, with Kafka's keys and values.

A key is an int16 version, always 0, and the transactional id. A value is an int16 version and the
fields of `Transaction`. Only version 1 has tagged fields. It is written when one of them is set. A
record without a value is a tombstone.
Source: KIP-98, KIP-890; Kafka's TransactionLogKey.json and TransactionLogValue.json
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from raftlog.base.errors import InvalidRecord
from raftlog.base.protocol.declarations import Layout, String
from raftlog.base.protocol.long_records import read_in_steps, write_in_steps
from raftlog.base.protocol.primitives import INT16, UNREADABLE
from raftlog.node.core.coordinators.shard import KeyValue
from raftlog.node.core.coordinators.steps import Steps, completed
from raftlog.node.core.coordinators.transactions.transaction import Transaction


class TransactionRecord(NamedTuple):
    """One record; `value` None is a tombstone."""

    transactional_id: str
    value: Transaction | None


class _Key(NamedTuple):
    transactional_id: String


_KEY_VERSION: Final = 0
_KEY: Final = Layout(_Key, _KEY_VERSION, flexible=False)
_PLAIN: Final = Layout(Transaction, 0, flexible=False)
_TAGGED: Final = Layout(Transaction, 1)
_VALUES: Final = {0: _PLAIN, 1: _TAGGED}


def encode(record: TransactionRecord) -> KeyValue:
    return completed(encode_in_steps([record]))[0]


def encode_in_steps(records: Sequence[TransactionRecord]) -> Steps[list[KeyValue]]:
    pairs: list[KeyValue] = []
    for transactional_id, value in records:
        key = bytearray(INT16.pack(_KEY_VERSION))
        _KEY.write(key, _Key(transactional_id))
        if value is None:
            pairs.append((bytes(key), None))
            continue
        version = 1 if value.has_tagged_fields else 0
        encoded = bytearray(INT16.pack(version))
        yield from write_in_steps(_VALUES[version], encoded, value)
        pairs.append((bytes(key), bytes(encoded)))
    return pairs


def decode(key: bytes, value: bytes | None) -> TransactionRecord | None:
    """Return the record, or None for an unknown key version, which is skipped as in Kafka.

    Raises InvalidRecord for a damaged record and for an unknown value version.
    """
    try:
        transactional_id = _decode_key(key)
        if transactional_id is None:
            return None
        if value is None:
            return TransactionRecord(transactional_id, None)
        layout = _layout_of(transactional_id, value)
        return TransactionRecord(transactional_id, layout.read(value, INT16.size)[0])
    except UNREADABLE as error:
        raise _damaged(error) from error


def decode_in_steps(key: bytes, value: bytes) -> Steps[TransactionRecord | None]:
    try:
        transactional_id = _decode_key(key)
        if transactional_id is None:
            return None
        decoded = yield from read_in_steps(_layout_of(transactional_id, value), value, INT16.size)
    except UNREADABLE as error:
        raise _damaged(error) from error
    return TransactionRecord(transactional_id, decoded)


def _decode_key(key: bytes) -> str | None:
    if INT16.unpack_from(key)[0] != _KEY_VERSION:
        return None
    return _KEY.read(key, INT16.size)[0].transactional_id


def _layout_of(transactional_id: str, value: bytes) -> Layout[Transaction]:
    version: int = INT16.unpack_from(value)[0]
    layout = _VALUES.get(version)
    if layout is None:
        raise InvalidRecord(f"value version {version} of {transactional_id} is unknown")
    return layout


def _damaged(error: Exception) -> InvalidRecord:
    return InvalidRecord(f"a record of the transaction coordinator is damaged: {error}")
