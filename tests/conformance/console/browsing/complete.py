"""What the console shows or exports is complete, or it says what is missing."""

from __future__ import annotations


class Checks:
    pass
