import io
import json
from types import SimpleNamespace

import pytest
from raftlog_cli.commands.docs import MANUAL, docs
from raftlog_cli.terminal import markdown
from rich.console import Console

from raftlog.clients.connection.errors import ClientError
from tests.in_process import run_here

TABLE = (
    "| name | default | meaning |\n|---|---|---|\n"
    "| `a.rather.long.setting` | 100 | What it does. |\n| `b` | | Nothing. |\n"
)


@pytest.mark.parametrize(
    ("width", "lines"),
    [
        pytest.param(
            60,
            ["name default meaning", "a.rather.long.setting 100 What it does.", "b Nothing."],
            id="table",
        ),
        pytest.param(
            30,
            [
                "a.rather.long.setting",
                "default: 100 · meaning:",
                "What it does.",
                "b",
                "meaning: Nothing.",
            ],
            id="list",
        ),
    ],
)
def test_a_table_that_is_too_wide_is_a_list_with_whole_words(width, lines):
    shown = io.StringIO()
    Console(file=shown, width=width).print(markdown.Page(TABLE))
    assert [
        " ".join(line.split()) for line in shown.getvalue().splitlines() if line.strip(" ─")
    ] == lines


@pytest.mark.parametrize("page", ["restore", "restore.md", "../guides/restore.md#steps"])
def test_a_page_is_found_by_its_name_or_by_a_link_to_it(page, capsys):
    docs(SimpleNamespace(as_json=False), [page])
    assert capsys.readouterr().out == (MANUAL / "recovering/restore.md").read_text(encoding="utf-8")


def test_a_similar_name_is_suggested():
    with pytest.raises(ClientError, match="similar: containers"):
        docs(SimpleNamespace(as_json=False), ["contaners"])


@pytest.fixture
def small_manual(tmp_path, monkeypatch):
    (tmp_path / "changelog.md").write_text("# Changes\n\n## Dead letters\n\nNew.\n")
    (tmp_path / "queues.md").write_text(
        "# Queues\n\nA job may become a [dead\nletter](secret.md).\n\n"
        "## Dead letters\n\nRetry them (*).\n```sh\n# A comment\n```\n"
    )
    monkeypatch.setattr("raftlog_cli.commands.docs.MANUAL", tmp_path)


@pytest.mark.usefixtures("small_manual")
def test_a_text_that_names_no_page_is_searched_for():
    assert run_here("docs", "DEAD", "letter")[0].splitlines() == [
        "raftlog docs queues  # Dead letters",
        "    Retry them (*). ```sh # A comment ```",
        "raftlog docs queues  # Queues",
        "    A job may become a dead letter.",
        "raftlog docs changelog  # Dead letters",
        "    New.",
    ]
    (found,) = json.loads(run_here("docs", "(*) retry", "--json")[0])
    assert (found["page"], found["section"]) == ("queues", "Dead letters")


@pytest.mark.usefixtures("small_manual")
@pytest.mark.parametrize("text", ["secret", "", " "])
def test_a_search_without_a_result_fails(text):
    assert "there is no page" in run_here("docs", text, status=1)[1]
