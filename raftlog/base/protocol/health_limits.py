"""The limits that the doctor's checks and the alert rules share."""

from __future__ import annotations

from typing import Final

GIB: Final = 1 << 30
# A disk is full, or low on space, if its free space is below both the share and the bytes.
FULL_SHARE: Final = 0.02
FULL_BYTES: Final = 10 * GIB
LOW_SHARE: Final = 0.1
LOW_BYTES: Final = 50 * GIB

EXPIRY_WARNING_S: Final = 30 * 24 * 3600  # For a certificate.
