"""Checks a recorded history of client operations.

`raftlog.chaos.checking.histories` describes the format and the anomalies.
"""

from raftlog.chaos.checking.histories import (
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
