"""Reads the log of an internal topic, so that a coordinator can rebuild its state.

latest_per_key.py    the newest record of each key, for loading a whole log. Start here
same_key_batches.py  speeds that up by skipping batches that repeat the keys of an earlier one
all_records.py       every record and marker, for following a log
"""
