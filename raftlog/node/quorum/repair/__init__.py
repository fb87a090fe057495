"""Repairs damaged files, and brings the quorum back after a majority of its voters was lost.

Repair of one node:

survey.py          Finds the damage, and what the other files can replace. Start here.
healing.py         Repairs the log before a start, or sets it aside.
bootstrap_file.py  Repairs `bootstrap.checkpoint`.
kept_files.py      Keeps the damaged files for the operator.

Recovery of the quorum (`raftlog quorum recover`):

recovery.py        Makes one stopped controller the only voter.
stored_log.py      Reads the metadata of that controller, including what follows damage.
recovered.py       Checks at its start that no other quorum works, and tracks the former voters.
lineage.py         Tells a recovered log from the former log by its offsets.
outdated.py        Keeps nodes with the former log from voting.
"""
