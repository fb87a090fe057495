"""The program behind `scripts/demo`, and its data.

Its stream processor is `scripts/delays.py`, which also runs alone.
"""
