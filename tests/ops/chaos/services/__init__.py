"""Small services with planted bugs, for `raftlog chaos run -- COMMAND`.

Each takes the name of its variant as its argument. test_planted_bugs.py has their verdicts.
"""
