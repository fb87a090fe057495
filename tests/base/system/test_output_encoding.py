"""Output in a locale that is not UTF-8."""

import os
import subprocess
import sys

import pytest


@pytest.mark.parametrize(
    ("encoding", "expected"),
    [("ascii", rb"\u00e9\u6771\ud83d\ude00"), ("latin-1", b"\xe9" + rb"\u6771\ud83d\ude00")],
)
def test_characters_that_the_locale_lacks_are_escaped_as_in_json(
    encoding: str, expected: bytes
) -> None:
    program = (
        r"from raftlog.base.system.terminal import prepare_output; prepare_output(); "
        r"print('\xe9\u6771\U0001f600\udcff', end='')"
    )
    assert (
        subprocess.check_output(
            [sys.executable, "-c", program], env=os.environ | {"PYTHONIOENCODING": encoding}
        )
        == expected + b"\xff"
    )
