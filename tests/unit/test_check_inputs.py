"""Which results of the release check a change in tests/ discards."""

from pathlib import Path

import pytest
from checks import inputs, results

FILES = {
    "scripts/tool.py": "from tests.of_tool import x",
    "tests/conftest.py": "pytest_plugins = ['tests.plugin']",
    "tests/plugin.py": "",
    "tests/of_tool.py": "",
    "tests/unnamed.py": "",
    "tests/program.py": "if __name__ == '__main__': pass",
    "tests/a/test_one.py": "from . import near\nfrom tests import of_tool, plugin, program",
    "tests/a/near.py": "def later():\n    import tests.b.far",
    "tests/b/far.py": "",
    "tests/b/started.py": "",
    "tests/b/test_two.py": "'As near.py.'\nfrom far import x\nrun('started.py', HERE / 'suite')",
    "tests/b/suite/test_three.py": "",
}
TESTS = {"one": "tests/a/test_one.py::test", "two": "tests/b/test_two.py::test[1]"}


@pytest.fixture(autouse=True)
def tree(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def test_a_module_that_anything_else_may_use_is_not_private():
    private = {path.stem for path in inputs.Modules().private()}
    assert private == {"test_one", "test_two", "test_three", "near", "far", "started"}


@pytest.mark.parametrize(
    ("changed", "kept"),
    [
        ("tests/a/test_new.py", ["one", "two"]),
        ("tests/a/test_one.py", ["two"]),
        ("tests/a/near.py", ["two"]),
        ("tests/b/far.py", []),
        ("tests/b/started.py", ["one"]),
        ("tests/b/suite/test_three.py", ["one"]),
    ],
)
def test_a_change_discards_the_results_that_depend_on_it(changed, kept):
    path = Path("results")
    inputs.forget_changed(path)
    for test in TESTS.values():
        results.append(path, results.Result(test, "passed"))

    Path(changed).write_text(FILES.get(changed, "") + "\nchanged = True")
    inputs.forget_changed(path)
    assert [result.test for result in results.read(path)] == [TESTS[name] for name in kept]
