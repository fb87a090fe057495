"""The numbers that clients use without importing kio."""

from __future__ import annotations

from raftlog.base.codes import Code
from raftlog.base.errors import ErrorCode


def test_error_codes_have_the_names_that_kio_gives_them() -> None:
    assert {code.name.lower(): int(code) for code in Code} == {
        ErrorCode(code).name: int(code) for code in Code
    }
