"""The checks of `scripts/year` notice what they are meant to notice."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from unittest import mock

import pytest
from ordinary_year import answers, costs, keyed_topics, run
from ordinary_year.box_disk import BoxDisk
from ordinary_year.database import checker as copies_checker
from ordinary_year.database.world import DIFFERS
from ordinary_year.health import Cause, Health
from ordinary_year.keyed_topics import History, Stored
from ordinary_year.live import checker as figures_checker
from ordinary_year.live import clicks
from ordinary_year.payments import Payments
from ordinary_year.sites import office

from raftlog.node.storage.journal import layout
from raftlog.ops.doctor.findings import Diagnosis, Finding, Level, SkippedCheck
from raftlog.pipelines.jobs.capture.options import CaptureOptions
from raftlog.pipelines.jobs.capture.state import SentColumns, TableState
from raftlog.pipelines.jobs.capture.verdicts import OTHER_COLUMNS, judge_followed
from tests.kernel_flushes import needs_kernel_flush

ORDER = {"id": "1", "customer": "anna", "cents": 1200}
BILL = b'{"currency":"EUR","id":"1","customer":"anna","cents":1200}'
INVOICE = b'{"order":"1","customer":"anna","net_cents":1000,"tax_cents":200,"currency":"EUR"}'
CAUSE = Cause("queues", "group billing", logged_by="billing")


@pytest.mark.parametrize(
    ("changed", "wrong", "missing"),
    [
        ({}, [], []),
        ({"bills": []}, [], ["bills"]),
        ({"bills": [BILL, BILL]}, ["bills"], []),
        ({"invoices": [INVOICE.replace(b"200", b"201")]}, ["invoices"], ["invoices"]),
        ({"dlq.billing": [b"\xff"]}, ["dlq.billing"], []),
    ],
)
def test_answers(changed: dict[str, list[bytes]], wrong: list[str], missing: list[str]) -> None:
    ledger = answers.Ledger()
    ledger.expect_orders([ORDER])
    given = {"bills": [BILL], "invoices": [INVOICE]} | changed
    found = ledger.compare({name: Counter(map(answers.normalized, given[name])) for name in given})
    assert [[line.partition(":")[0] for line in lines] for lines in found] == [wrong, missing]


@pytest.mark.parametrize(("count", "is_wrong"), [(0, False), (1, False), (2, True)])
def test_an_interrupted_order_may_have_one_invoice(count: int, is_wrong: bool) -> None:
    ledger = answers.Ledger()
    interrupted = answers.Ledger()
    interrupted.expect_orders([ORDER])
    ledger.allow(interrupted)
    found = ledger.compare({"invoices": Counter([answers.normalized(INVOICE)] * count)})
    assert (bool(found.wrong), found.missing) == (is_wrong, [])


@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs Linux and cc")
def test_a_power_cut_takes_what_was_not_flushed(tmp_path: Path) -> None:
    root = tmp_path / "disk"
    root.mkdir()
    disk = BoxDisk(root)
    (root / "old").write_text("written back")
    disk.write_back()
    program = """if True:
        import os
        with open("flushed", "wb", buffering=0) as file:
            file.write(b"safe")
            os.fdatasync(file)
        for name in ("old", "flushed", "new"):
            with open(name, "a") as file:
                file.write("lost")
    """
    subprocess.run([sys.executable, "-c", program], cwd=root, env=disk.variables, check=True)
    assert disk.lose_unflushed() == 3 * len("lost")
    left = {path.name: path.read_text() for path in root.iterdir()}
    assert left == {"old": "written back", "flushed": "safe", "new": ""}

    commits = [layout.encode(layout.Commit(number, 0, 0, []), 1) for number in range(3)]
    empty = bytes(layout.BLOCK_BYTES)
    journal = root / layout.FOLDER / layout.journal_name(1)
    journal.parent.mkdir()
    journal.write_bytes(commits[0] + 2 * empty)
    disk.write_back()
    journal.write_bytes(b"".join(commits))
    subprocess.run(["sync", journal], env=os.environ | disk.variables, check=True)
    disk.lose_unflushed()
    assert journal.read_bytes() == commits[0] + commits[1] + empty


@needs_kernel_flush
@pytest.mark.skipif(not shutil.which("cc"), reason="needs cc")
def test_a_power_cut_leaves_what_the_kernel_has_flushed(tmp_path: Path) -> None:
    root = tmp_path / "disk"
    root.mkdir()
    disk = BoxDisk(root)
    program = """if True:
        import select
        from raftlog.base.system.kernel_flush import KernelFlush
        flush = KernelFlush()
        with open("flushed", "wb", buffering=0) as file:
            file.write(b"safe")
            flush.begin(file.fileno())
            select.select([flush.ended_fd], [], [], 60)
            assert flush.take_result() == 0
            file.write(b"lost")
    """
    subprocess.run([sys.executable, "-c", program], cwd=root, env=disk.variables, check=True)
    disk.lose_unflushed()
    assert (root / "flushed").read_text() == "safe"


@pytest.mark.parametrize(
    ("offsets", "is_compacted", "faults"),
    [
        ([0, 1, 2, 3], False, []),
        ([1, 2, 3], False, ["1 missing"]),
        ([2], True, []),
        ([0, 3], True, ["1 missing", "1 outdated"]),
        ([1, 2], True, ["1 outdated"]),  # A deleted key is back.
        ([2, 4], True, ["1 never written"]),
        ([2, 2], True, ["records are repeated or out of order"]),
        ([2, 0], True, ["records are repeated or out of order"]),
    ],
)
def test_keys(offsets: list[int], is_compacted: bool, faults: list[str]) -> None:
    pairs = [(b"tea", b"1"), (b"cup", b"1"), (b"tea", b"2"), (b"cup", None), (b"pot", b"1")]
    records = [Stored(0, offset, *pair) for offset, pair in enumerate(pairs)]
    history = History(set(records[:4]))
    if is_compacted:
        history.allow_compaction()
    found = history.compare([records[offset] for offset in offsets])
    assert [line.partition(",")[0] for line in found] == faults


def test_a_new_leader_excuses_only_a_few_repeats_of_new_bills() -> None:
    with contextlib.closing(Payments(0)) as payments:
        payments.take({"id": "old"})
        with payments.accepting_repeats(1):
            for order in ("old", "first", "first", "second", "second"):
                payments.take({"id": order})
        assert list(payments.bills().values()) == [2, 1, 2]


@pytest.mark.parametrize(
    "checker", [answers, keyed_topics, copies_checker, office, figures_checker, clicks]
)
def test_the_checkers_of_answers_are_independent(checker: ModuleType) -> None:
    source = Path(checker.__file__).read_text(encoding="utf-8")
    assert not re.search(r"(?m)^ *(from|import) (\.|raftlog|shop|clusters|tests)", source)


def test_the_checker_of_figures_notices_missing_repeated_and_wrong_rows() -> None:
    sent = [(59_999, {"ms": 1}), (60_000, {"ms": 2}), (119_999, {"ms": 3})]
    answer = figures_checker.answer_by_window("select sum(ms) total from clicks", sent)
    first = {"window_start": "1970-01-01T00:00:00Z", "total": 1}
    second = {"window_start": "1970-01-01T00:01:00Z", "total": 5}
    assert answer.difference([second, first]) is None
    for rows in ([first], [first, second, second], [first, second | {"total": 3}]):
        assert answer.difference(rows)


def health_with(directory: Path, diagnosis: Diagnosis) -> Health:
    return Health(mock.Mock(diagnose=lambda: diagnosis), mock.Mock(), directory)


@pytest.mark.parametrize(
    ("causes", "count"), [([], 1), ([CAUSE], 0), ([CAUSE._replace(pattern="group mail")], 1)]
)
def test_a_finding_needs_its_cause(tmp_path: Path, causes: list[Cause], count: int) -> None:
    finding = Finding(Level.WARNING, "group billing is late", "", check="queues")
    health = health_with(tmp_path, Diagnosis((finding,), ()))
    health.set_causes(*causes)
    health.diagnose()
    assert len(health.take_complaints()) == count


@pytest.mark.parametrize(("caused", "count"), [(4, 1), (5, 0)])
def test_each_rebalance_needs_its_cause(tmp_path: Path, caused: int, count: int) -> None:
    text = "group invoices keeps rebalancing: 5 times in 4m 23s"
    health = health_with(tmp_path, Diagnosis((Finding(Level.WARNING, text, ""),), ()))
    health.expect_rebalances("invoices", caused)
    health.diagnose()
    assert len(health.take_complaints()) == count


@pytest.mark.parametrize(
    "state",
    [
        {"warnings": (OTHER_COLUMNS,)},
        {"snapshot": "running", "is_repair": True},
        {"unfilled_keys": (("1",),)},
        {"former_names": {"note": 2}, "unchecked": (SentColumns((("note", 25),), {}, 2),)},
    ],
)
def test_a_migration_excuses_what_the_capture_repairs_by_itself(state) -> None:
    """Some of these states are so short that the year's doctor seldom sees them."""
    options = CaptureOptions(url="", name="shop", prefix="shop", tables=("public.*",))
    known = TableState("public", "orders", "shop.public.orders", columns=("id", "note"), **state)
    verdict = judge_followed(
        options, known, None, problem=None, follows_migrations=True, is_too_large=False
    )
    assert verdict.is_repairing
    assert DIFFERS.is_named_by("jobs", verdict.difference)


def test_a_skipped_check_is_no_good_health(tmp_path: Path) -> None:
    health = health_with(tmp_path, Diagnosis((), (SkippedCheck("queues", "timed out"),)))
    assert not health.names(CAUSE)
    assert health.take_complaints() == ["doctor has skipped the check queues: timed out"]


def test_trouble_excuses_only_its_own_program_and_only_while_it_lasts(tmp_path: Path) -> None:
    health = health_with(tmp_path, Diagnosis((), ()))
    health.set_causes(CAUSE)
    (tmp_path / "node-1").mkdir()
    (tmp_path / "node-1/node.log").write_text("INFO fine\nERROR of the node\n")
    (tmp_path / "billing-1.log").write_text("ERROR during\n")
    health.set_causes()
    (tmp_path / "billing-1.log").write_text("ERROR during\nERROR afterwards\n")
    assert health.take_complaints() == [
        "node-1/node.log has an error: ERROR of the node",
        "billing-1.log has an error: ERROR afterwards",
    ]
    assert health.take_complaints() == []


def test_trouble_with_a_pattern_excuses_no_other_error(tmp_path: Path) -> None:
    health = health_with(tmp_path, Diagnosis((), ()))
    health.set_causes(CAUSE._replace(logged_as="node 1"))
    (tmp_path / "billing-1.log").write_text("ERROR node 1\nERROR node 2\n")
    assert health.take_complaints() == ["billing-1.log has an error: ERROR node 2"]


def test_costs() -> None:
    first = costs.Costs({("web", "descriptors"): 20}, 0, 0, 0, requests=0)
    flat = costs.Costs({("web", "descriptors"): 25}, 10**7, 10**7, 10**7, requests=10)
    assert [*costs.growth(first, flat), *costs.waste(first, flat)] == []
    assert any(costs.growth(first, replace(flat, held={("web", "descriptors"): 120})))
    assert any(costs.waste(first, replace(flat, read_bytes=10**8)))
    assert any(costs.waste(first, replace(flat, written_bytes=10**5)))


def test_snapshots_that_pile_up_are_counted(tmp_path: Path) -> None:
    node = mock.Mock(directory=tmp_path)
    for name in ("0.log", "0.index", "5.snapshot", "leader-epoch-checkpoint"):
        (tmp_path / name).touch()
    assert costs._count_files(node) == (1, 0)
    (tmp_path / "7.snapshot").touch()
    assert costs._count_files(node) == (1, 1)


def test_the_seed_decides_the_order() -> None:
    first, again, other = (run.calendar([], seed=seed, is_short=False) for seed in (1, 1, 2))
    assert first == again != other
    assert set(first) == set(other)
    assert first[:2] == other[:2] == [run.OPENING, run.UPGRADE]
    on_box = [event for event in first if event.is_on_one_box]
    assert first[-len(on_box) :] == on_box
    assert on_box[0].name == run.OPENING.name


@pytest.mark.parametrize("argument", ["easter", "--dir=.", "--worker=.", "--base-port=65535"])
def test_a_wrong_argument_is_refused(argument: str) -> None:
    with pytest.raises(SystemExit, match="2"):
        run.parse([argument])
