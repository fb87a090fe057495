"""Each input is used as it reads, or refused."""

from __future__ import annotations


class Checks:
    pass
