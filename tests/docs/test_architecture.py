"""The names on the architecture page exist in the code, and its lists are complete.

The source is parsed and not imported, because importing the simulation would take seconds.
"""

from __future__ import annotations

import ast
import importlib.metadata
import re
from functools import cache
from pathlib import Path

import pytest

from raftlog.base.codes import ApiKey
from tests.manual_pages import FENCE, ROOT

SOURCE = ROOT / "raftlog"
TESTS = ROOT / "tests"
PYSYNCOBJ = Path(
    str(importlib.metadata.distribution("pysyncobj").locate_file("pysyncobj/syncobj.py"))
)
TEST_FOLDERS = ("node/quorum", "simulation/quorum", "node/core/replication", "node/broker")

PAGE = (SOURCE / "docs/internals/architecture.md").read_text(encoding="utf-8")
FILE = re.compile(r"`([\w/]+\.py)`")
BUG = re.compile(r"(quorum bug|bug) `([^`]+)`")
# A function, a class or a method. Settings and files have a dot after a lowercase word.
NAME = re.compile(r"`(\w+|[A-Z]\w*\.\w+)`")


def section(title: str) -> str:
    """Return a section of the page with its subsections, and without blocks of code."""
    _, heading, rest = PAGE.partition(f"\n## {title}\n")
    assert heading, f"the page has no section {title!r}"
    return FENCE.sub("", rest.partition("\n## ")[0])


def text_of(*patterns: str, folder: Path) -> str:
    paths = (path for pattern in patterns for path in folder.glob(pattern))
    return "\n".join(path.read_text(encoding="utf-8") for path in paths)


@cache
def defined_in(path: Path) -> frozenset[str]:
    """Return the functions and classes of a file, and the methods as `Class.method`."""
    names = set()
    definitions = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
    for node in ast.parse(path.read_text(encoding="utf-8")).body:
        if isinstance(node, definitions):
            names.add(node.name)
        if isinstance(node, ast.ClassDef):
            names.update(
                f"{node.name}.{item.name}" for item in node.body if isinstance(item, definitions)
            )
    return frozenset(names)


def source_files_in(text: str) -> list[Path]:
    files = [SOURCE / name for name in FILE.findall(text) if not name.startswith("tests/")]
    return [*files, PYSYNCOBJ] if "| pysyncobj |" in text else files


@cache
def known_tests() -> frozenset[str]:
    text = text_of(*(f"{folder}/test_*.py" for folder in TEST_FOLDERS), folder=TESTS)
    return frozenset(re.findall(r"^def (test_\w+)", text, re.MULTILINE))


def guards() -> list[str]:
    return re.findall(r"(\w+): bool = True", text_of("node/quorum/engine/guards.py", folder=SOURCE))


@cache
def known_bugs() -> dict[str, set[str]]:
    """Return the names that `scripts/simulate` accepts, for whole clusters and for the quorum."""
    cluster = text_of("simulation/cluster/**/*mutants.py", folder=TESTS)
    functions = re.findall(r"^@mutant\(.*?^def (\w+)", cluster, re.MULTILINE | re.DOTALL)
    quorum = text_of("simulation/quorum/mutants.py", folder=TESTS)
    return {
        "bug": {name.replace("_", "-") for name in functions},
        "quorum bug": {*guards(), *re.findall(r'"(\w+)": Planted\(', quorum)},
    }


def unknown_names(line: str) -> list[str]:
    """Return the functions, tests and planted bugs in a line of the page that do not exist.

    A function must be in a file that its table row names. If the row names no file, or the line is
    not a row, the function must be in a file of the failover.
    """
    files = source_files_in(line) if line.startswith("|") else []
    files = files or source_files_in(section("One failover"))
    known = known_tests().union(*map(defined_in, files))
    bugs = [name for kind, name in BUG.findall(line) if name not in known_bugs()[kind]]
    return bugs + [name for name in NAME.findall(BUG.sub("", line)) if name not in known]


@pytest.mark.parametrize("title", ["One failover", "The safety rules"])
def test_the_functions_tests_and_planted_bugs_exist(title: str) -> None:
    assert NAME.search(section(title))
    assert [name for line in section(title).splitlines() for name in unknown_names(line)] == []


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("`LeaderState.retreat` moves it.", "LeaderState.retreat"),
        ("| `node/quorum/voter.py` | `truncation_offset` is elsewhere. |", "truncation_offset"),
        ("| pysyncobj | `SyncObj._onTock` |", "SyncObj._onTock"),
        ("| rule | `Voter.turn` | `test_sync_last` |", "test_sync_last"),
        ("| rule | `Voter.turn` | bug `vote-found` |", "vote-found"),
        ("| rule | `Voter.turn` | quorum bug `vote-lost` |", "vote-lost"),
    ],
)
def test_a_wrong_name_would_be_noticed(line: str, name: str) -> None:
    assert unknown_names(line) == [name]


def test_each_rule_has_a_function_and_a_proof() -> None:
    rules = re.findall(r"^\| ([A-Z].*) \| (.*) \| (.*) \|$", section("The safety rules"), re.M)
    assert rules
    assert [
        rule
        for rule, functions, proofs in rules
        if not NAME.search(functions) or not ("`test_" in proofs or BUG.search(proofs))
    ] == []


def test_each_guard_of_the_quorum_has_a_rule() -> None:
    rules = section("The safety rules")
    assert guards()
    assert [name for name in guards() if not re.search(f"`(test_)?{name}", rules)] == []


def test_the_private_apis_are_listed_with_their_keys() -> None:
    listed = re.findall(r"^\| (\d+) \| `(\w+)` \|", PAGE, re.MULTILINE)
    private = [(str(key.value), key.name) for key in ApiKey if key.name.startswith("RAFTLOG_")]
    assert listed == private


def test_the_tagged_fields_are_listed() -> None:
    records = ("node/core/metadata/records.py", "node/core/coordinators/groups/records.py")
    source = text_of("base/protocol/*.py", *records, folder=SOURCE)
    own_tag = r'"tag": 32\d\d\d|metadata=_(?:FLAG|BATCHES)|tag=(?:10_000|16\d\d\d|\w+_TAG)'
    fields = set(re.findall(rf"^    (\w+): .*(?:{own_tag})", source, re.MULTILINE))
    listed = PAGE.partition("### Tagged fields")[2].partition("\n### ")[0]
    assert set(re.findall(r"`([a-z_]+)`", listed)) == fields


def test_the_hidden_configs_are_listed() -> None:
    constants = text_of("base/protocol/*.py", folder=SOURCE)
    names = set(re.findall(r'^\w+: Final = "(raftlog\.[a-z.]+)"', constants, re.MULTILINE))
    ids = text_of("base/ids.py", folder=SOURCE)
    names.update(re.findall(r'_CONFIG_PREFIX: Final = "(.+)"', ids))
    listed = PAGE.partition("### Hidden configs")[2].partition("\n## ")[0]
    assert set(re.findall(r"`(\w+\.[a-z.]+)…?`", listed)) == names
