"""The manual: its generated parts are current, its links lead somewhere, and its commands and
programs are valid.
"""

from __future__ import annotations

import json
import re
import shlex
from collections import Counter
from collections.abc import Iterator
from itertools import groupby, takewhile
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml
from manual import fault_summary, pages
from manual.markdown import between
from raftlog_cli.commands.docs import anchor_of
from raftlog_cli.main import make_app, run

from raftlog.base.version import VERSION
from raftlog.ops.local.monitoring.prometheus import write_prometheus_files
from tests.deployment_files import CONTAINERS_GUIDE, DEPLOY
from tests.manual_pages import FENCE, PAGES, ROOT, blocks, typed_lines

APP: Any = typer.main.get_command(make_app())
PLACEHOLDER = re.compile(r"[A-Z_]+…?|…|\[.*")
each_page = pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))


@pytest.mark.parametrize("name", pages.GENERATED)
def test_generated_parts_are_current(name: str) -> None:
    assert pages.current(name) == (pages.DOCS / name).read_text(encoding="utf-8"), (
        "run scripts/pages"
    )


def anchors(path: Path) -> list[str]:
    titles = re.findall(r"^#+ (.*)$", FENCE.sub("", path.read_text(encoding="utf-8")), re.MULTILINE)
    return [anchor_of(title) for title in titles]


@each_page
def test_links_lead_somewhere(path: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", FENCE.sub("", path.read_text(encoding="utf-8"))):
        if "://" in target:
            continue
        file, _, anchor = target.partition("#")
        linked = (path.parent / file).resolve() if file else path
        assert linked.exists(), target
        assert not anchor or linked.suffix != ".md" or anchor in anchors(linked), target


def test_the_index_lists_every_page_once() -> None:
    index = (pages.DOCS / "index.md").read_text(encoding="utf-8")
    listed = re.findall(r"^- \[.*\]\((.*)\)$", index, re.MULTILINE)
    existing = [path.relative_to(pages.DOCS).as_posix() for path in pages.DOCS.rglob("*.md")]
    assert sorted(["index.md", *listed]) == sorted(existing)


def test_the_names_of_the_pages_are_unique() -> None:
    names = Counter(path.stem for path in pages.DOCS.rglob("*.md"))
    assert [name for name, count in names.items() if count > 1] == []


def test_the_command_lists_every_page(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["docs", "--json"]) == 0
    listed = {row["page"] for row in json.loads(capsys.readouterr().out)}
    assert listed == {path.stem for path in pages.DOCS.rglob("*.md")}


def test_every_page_that_the_source_names_exists() -> None:
    # A line break, also between two string literals or two comments, may come before each word.
    gap = r'(?: | ?"?\n\s*(?:f?"|# )?)'
    mention = re.compile(rf'raftlog{gap}docs{gap}([a-z][\w-]*)|"raftlog",\s+"docs",\s+"([\w-]+)"')
    named = {
        (str(path.relative_to(ROOT)), found[1] or found[2])
        for folder in ("raftlog", "cli", "scripts")
        for path in (ROOT / folder).rglob("*")
        if path.suffix in (".py", ".html", ".js", ".yaml", ".txt")
        for found in mention.finditer(path.read_text(encoding="utf-8"))
    }
    existing = {path.stem for path in pages.DOCS.rglob("*.md")}
    assert len(named) > 20
    assert {(path, name) for path, name in named if name not in existing} == set()


def test_no_page_installs_a_frozen_copy_of_the_clone() -> None:
    frozen = re.compile(r'pip\s+install\s+"?\.[\[\s`"]')
    manual = [ROOT / "README.md", *pages.DOCS.rglob("*.md")]
    assert [path.name for path in manual if frozen.search(path.read_text(encoding="utf-8"))] == []


def test_a_command_may_continue_on_the_next_line() -> None:
    page = "```sh\nraftlog up \\\n--detach\n```\n```console\n$ raftlog \\\ndown\nstopped\n```\n"
    assert typed_lines(page) == ["raftlog up --detach", "raftlog down"]


def test_the_readme_names_this_version() -> None:
    assert f"Version {VERSION}," in (ROOT / "README.md").read_text(encoding="utf-8")


def test_the_chart_and_its_guide_name_this_version() -> None:
    chart = yaml.safe_load((DEPLOY / "chart" / "Chart.yaml").read_text(encoding="utf-8"))
    assert (chart["version"], chart["appVersion"]) == (VERSION, VERSION)
    guide = CONTAINERS_GUIDE.read_text(encoding="utf-8")
    assert set(re.findall(r"(?:/raftlog:|image\.tag=)(\d[\w.]*)", guide)) == {VERSION}


def test_the_scrape_jobs_for_the_chart_have_what_the_alerts_need(tmp_path: Path) -> None:
    def names_and_labels(config: str) -> dict[str, list[str]]:
        jobs = yaml.safe_load(config)["scrape_configs"]
        return {job["job_name"]: list(job["static_configs"][0]["labels"]) for job in jobs}

    guide = CONTAINERS_GUIDE.read_text(encoding="utf-8")
    (example,) = (text for _, text in blocks(guide) if "scrape_configs" in text)
    generated = write_prometheus_files(tmp_path, ["node:9404"]).read_text(encoding="utf-8")
    assert names_and_labels(example) == names_and_labels(generated)


def test_the_headline_figures_of_the_readme_are_those_of_the_benchmarks() -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    benchmarks = (pages.DOCS / pages.BENCHMARKS).read_text(encoding="utf-8")
    summary = benchmarks.partition("<!-- /summary -->")[0]

    highlights = readme.partition("```")[0]
    figures = re.findall(r"[\d.,]+ (?:s|MiB|records/s)\b", highlights)
    assert figures
    assert [figure for figure in figures if f"| {figure} |" not in summary] == []


def test_the_readme_counts_the_power_cuts_as_the_manual_does() -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    (cuts,) = re.findall(r"\d+ simulated power cuts", readme)
    assert f" {cuts}" in (pages.DOCS / "getting-started/tested.md").read_text(encoding="utf-8")


def faults_with(*machines: str) -> list[str]:
    """Return the rows of README's table of faults, for one broken link and these bad machines."""
    header = "| fault | raftlog | Apache Kafka 4.4 |\n| --- | --- | --- |\n"
    link = "| cut | 2.3 s / 3.2 s / 0.2 s | throughout / throughout / 5.6 s |\n"
    page = between(pages.benchmarks_page(), "links", header + link)
    table = header + "".join(f"{row}\n" for row in machines) if machines else ""
    return fault_summary.faults(between(page, "machines", table)).splitlines()[2:]


def test_the_table_of_faults_has_only_the_links_until_the_machines_are_measured() -> None:
    assert faults_with() == ["| cut | 2.3 s | until the repair |"]


@pytest.mark.parametrize(
    ("printed", "shown"),
    [
        ("confluent-kafka: 2.5 s; java: 31.0 s", "confluent-kafka: 2.5 s<br>Java: 31.0 s"),
        ("confluent-kafka: throughout; java: throughout", "until the repair"),
        ("java: - a write, throughout", "until the repair"),
        ("9 ms a write after 7.7 s", "slow writes for 7.7 s"),
        ("java: 600 ms a write, throughout", "600 ms for each write, until the repair"),
    ],
)
def test_the_table_of_faults_shows_what_a_bad_machine_costs_each_client(
    printed: str, shown: str
) -> None:
    assert faults_with(f"| bad | {printed} | java: 1.0 s |")[1:] == [f"| bad | {shown} | 1.0 s |"]


@pytest.mark.parametrize("printed", ["failed", "4.9 s / 5.2 s / 5.5 s", "java: stuck"])
def test_the_table_of_faults_refuses_a_failed_trial_and_a_wrong_table(printed: str) -> None:
    with pytest.raises(LookupError, match="not a measured pause"):
        faults_with(f"| bad | {printed} | java: 1.0 s |")


def commands_in(line: str) -> Iterator[list[str]]:
    """Return the arguments of each `raftlog` in a line of the shell, which may have pipes,
    redirections and a comment.
    """
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    for _, part in groupby(lexer, key=lambda word: word in ("|", "&&", ";")):
        words = list(takewhile(lambda word: word not in ("<", ">", ">>"), part))
        if words[:1] == ["raftlog"]:
            # A part of a loop's variable, such as `${node%@*}`, is the id of a node.
            yield ["1" if word.startswith("${node") else word for word in words[1:]]


def parse(arguments: list[str]) -> None:
    """Parse the arguments and convert their values as the command line does, without running the
    command.

    Raises its usage errors.
    """
    command = APP
    context = APP.make_context("raftlog", arguments)
    while hasattr(command, "commands") and (
        context._protected_args or not command.invoke_without_command
    ):
        name, command, rest = command.resolve_command(
            context, [*context._protected_args, *context.args]
        )
        context = command.make_context(name, rest, parent=context)


def parse_mention(arguments: list[str]) -> None:
    """Parse a command that a sentence names.

    It may lack arguments and values, or have placeholders for them.
    """
    if (
        not arguments
        or PLACEHOLDER.fullmatch(arguments[0])
        or {"--help", "--version"} & set(arguments)
    ):
        return
    try:
        parse(list(takewhile(lambda word: word != "…" and not word.startswith("["), arguments)))
    except Exception as error:
        is_incomplete = type(error).__name__ in (
            "MissingParameter",
            "NoArgsIsHelpError",
        ) or "requires an argument" in str(error)
        if not is_incomplete and not any(
            PLACEHOLDER.fullmatch(word) and word in str(error) for word in arguments
        ):
            raise


@each_page
def test_the_command_line_accepts_the_commands(path: Path) -> None:
    text = path.read_text(encoding="utf-8")
    mentions = re.findall(r"`(raftlog [^`]*)`", FENCE.sub("", text).replace("\\|", "|"))
    failures = []
    for check, lines in ((parse, typed_lines(text)), (parse_mention, mentions)):
        for arguments in (arguments for line in lines for arguments in commands_in(line)):
            try:
                check(list(arguments))
            except Exception as error:
                failures.append(f"{shlex.join(arguments)}: {error!r}")
    assert failures == []


@pytest.mark.parametrize("check", [parse, parse_mention])
@pytest.mark.parametrize(
    "line",
    ["topic list", "topics make orders", "topics list --every", "up --nodes many", "down now"],
)
def test_a_wrong_command_in_the_manual_would_be_noticed(check: Any, line: str) -> None:
    with pytest.raises(Exception, match=r"No such|many|extra argument"):
        check(line.split())


@each_page
def test_python_and_json_are_valid(path: Path) -> None:
    for language, text in blocks(path.read_text(encoding="utf-8")):
        if language == "python":
            compile(text, str(path), "exec")
        elif language == "json":
            json.loads(text)


def test_the_architecture_names_files_that_exist_and_quotes_the_source() -> None:
    text = (pages.DOCS / "internals" / "architecture.md").read_text(encoding="utf-8")
    named = re.findall(r"`(\w+/[\w/.]*)`", text)
    assert [
        name
        for name in named
        if not (ROOT / "raftlog" / name).exists() and not (ROOT / name).exists()
    ] == []
    source = "".join(
        path.read_text(encoding="utf-8")
        for path in (ROOT / "raftlog" / "node" / "server" / "apis").glob("*.py")
    )
    assert all(quoted in source for language, quoted in blocks(text) if language == "python")
