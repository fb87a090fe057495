"""The reference of the codes that findings have."""

from __future__ import annotations

from manual.markdown import table
from raftlog.ops.doctor.checks import CHECKS
from raftlog.pipelines.job_state.problems import CAUSES, Form


def causes() -> str:
    rows = [
        (
            f"`{code}`",
            "warning or problem" if entry.form is Form.FAILURE else entry.level.value,
            ", ".join(f"`{name}`" for name in entry.figures),
            entry.meaning,
        )
        for code, entry in CAUSES.items()
    ]
    return table(("code", "level", "figures", "meaning"), rows)


def checks() -> str:
    """Describe each check by the first line of its docstring."""
    rows = []
    for name, check in CHECKS.items():
        summary, *_ = (check.find.__doc__ or "").splitlines()
        rows.append((f"`{name}`", summary.removeprefix("PURE. ").removeprefix("Report ")))
    return table(("check", "reports"), rows)
