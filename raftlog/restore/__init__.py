"""Builds the data of a new cluster from an archive.

groups.py        PURE fresh logs for groups and share groups
transactions.py  PURE ends open transactions, and finds the torn ones
schemas.py       PURE makes the registry skip ids that may be in use
"""
