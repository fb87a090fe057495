"""Reads the signed varints of records.

This is a module of its own, so that the small build can compile it together with record_scan.py.
"""

from __future__ import annotations


def read_varint(content: bytes, position: int) -> tuple[int, int]:
    """Read a signed varint (zigzag).

    Return it and the position after it. Raises IndexError if it is cut off or too long.
    """
    try:
        byte = content[position]
    except ValueError:  # Compiled code raises it for a position that does not fit into 64 bits.
        raise IndexError from None
    position += 1
    if byte < 0x80:
        return (byte >> 1) ^ -(byte & 1), position
    number = byte & 0x7F
    shift = 7
    while True:
        byte = content[position]
        position += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return (number >> 1) ^ -(number & 1), position
        shift += 7
        if shift > 63:
            raise IndexError
