"""Checks a recorded history of client operations.

`raftlog.ops.chaos.checking.histories` describes the format and the anomalies.
"""

from raftlog.ops.chaos.checking.histories import (
    ANOMALIES,
    OPERATIONS,
    Anomaly,
    MalformedHistory,
    Operation,
    Verdict,
    check,
    parse,
)

__all__ = [
    "ANOMALIES",
    "OPERATIONS",
    "Anomaly",
    "MalformedHistory",
    "Operation",
    "Verdict",
    "check",
    "parse",
]
