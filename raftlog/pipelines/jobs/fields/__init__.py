"""Notices that a field of plain JSON, which a query or a table uses, has stopped arriving.

The evidence is a sample of the topic. The runtime keeps each finding as a gap in the job's reports.

watch.py    decides when to look, and reports the problems; start here
sample.py   reads the newest records, and some earlier ones
holes.py    PURE: finds where a field that has returned may have been missing
rule.py     PURE: tells a missing field from an optional one
"""
