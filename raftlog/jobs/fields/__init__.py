"""Notices that a field of plain JSON, which a query or a table uses, has stopped arriving.

Nothing is stored. The evidence is a sample of the topic, so each start finds it again.

watch.py    decides when to look, and reports the problems; start here
sample.py   reads the newest records, and some earlier ones
rule.py     PURE: tells a missing field from an optional one
"""
