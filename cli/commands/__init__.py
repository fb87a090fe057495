"""The commands: one file or folder each.

local/ has those that work on this machine, records/ those for records, security/ those for access.
"""
