"""A remedy for one job loses nothing, and touches no other job. Start in test_control.py.

events.py    what the operator does, and what must follow
pipeline.py  the jobs of the contract in one file, with real runners
"""
