"""Corrects a single flipped bit with the help of the CRC-32C of the bytes.

A CRC is linear. The difference between the stored and the computed value depends only on how far
the flipped bit is from the end, so running the CRC register backwards leads to that bit.

Two flipped bits are never mistaken for one. Random damage to n bytes is mistaken for one flipped
bit with a probability of 8n / 2^32.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

from raftlog.base.environment import Buffer
from raftlog.base.protocol.checksum import crc32c

# At this size, random damage is mistaken for one flipped bit once in 1,000 cases.
CORRECTED_BYTES_MAX: Final = 512 * 1024
BYTES_PER_SLICE: Final = 8192  # About 2 ms.

_POLYNOMIAL: Final = 0x82F63B78


def _register_after(byte: int) -> int:
    register = byte
    for _ in range(8):
        is_odd = register & 1
        register >>= 1
        if is_odd:
            register ^= _POLYNOMIAL
    return register


def differ_in_one_bit(first: int, second: int) -> bool:
    """True if two numbers of the same sign differ in exactly one bit, or only in their sign bit."""
    return ((first ^ second) & (2**64 - 1)).bit_count() == 1 or first ^ second == -(2**31)


def with_bit_restored(content: Buffer, crc: int) -> Generator[None, None, bytes | None]:
    """Return the bytes that have this CRC and differ from `content` in one bit, or None.

    The generator yields after each slice of work, so that the caller can let the event loop run.
    """
    if len(content) > CORRECTED_BYTES_MAX:
        return None
    registers = {byte: _register_after(byte) for byte in range(256)}
    # The top byte of a register identifies the input byte, so each step can be reversed.
    bytes_by_top = {register >> 24: byte for byte, register in registers.items()}
    # The difference that each of the eight bits causes, if it flips in the last byte.
    masks = {registers[1 << bit]: 1 << bit for bit in range(8)}
    difference = crc32c(content) ^ crc
    for position in reversed(range(len(content))):
        if difference in masks:
            restored = bytearray(content)
            restored[position] ^= masks[difference]
            return bytes(restored)
        byte = bytes_by_top[difference >> 24]
        difference = (difference ^ registers[byte]) << 8 | byte
        if position % BYTES_PER_SLICE == 0:
            yield
    return None
