"""Small services with planted bugs, for `raftlog chaos run -- COMMAND`.

Each takes the name of its variant as its argument. `planted.py` lists them with their verdicts.
"""
