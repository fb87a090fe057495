import subprocess

import pytest

from raftlog.base.text.shell import shell_command, with_options


@pytest.mark.parametrize(
    "word",
    [
        "x;touch PWNED",
        "$(id)",
        "`id`",
        "a b",
        "it's",
        '"',
        "",
        "a\nb",
        "\x1b[2J'\\7",
        "ü\u202e",
        "*",
        "~",
        "!x",
        "#",
    ],
)
def test_a_shell_reads_the_same_word(word, tmp_path):
    command = shell_command("printf", "%s", word)
    assert command.isprintable()
    assert (
        subprocess.run(
            ["bash", "-c", command], capture_output=True, cwd=tmp_path, check=True
        ).stdout.decode()
        == word
    )


def test_a_name_that_looks_like_an_option_follows_a_separator():
    assert (
        shell_command("raftlog", "groups", "describe", "--members", names=["-x"])
        == "raftlog groups describe --members -- -x"
    )
    assert (
        shell_command("raftlog", "groups", "describe", names=["billing"])
        == "raftlog groups describe billing"
    )


def test_names_come_before_the_options_unless_they_look_like_one() -> None:
    assert shell_command("x", *with_options(["a b"], "--watch")) == "x 'a b' --watch"
    assert shell_command("x", *with_options(["a", "-b"], "--count", 5)) == "x --count 5 -- a -b"
