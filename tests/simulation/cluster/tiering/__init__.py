"""Runs with tiered topics, a tiny local retention, and a store that fails.

run.py       one run with random faults: begin here
watch.py     the checkers of the two tiers
stored.py    reads batches, objects and `__remote_log_metadata` without raftlog's code
scenes.py    a cluster that a test leads step by step
mutants.py   planted bugs
"""
