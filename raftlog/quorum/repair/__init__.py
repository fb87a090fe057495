"""Repairs damaged files, and brings the quorum back after a majority of its voters was lost.

survey.py      what is damaged, and what the other files can replace: start here
healing.py     repairs the log before a start; bootstrap_file.py does so for bootstrap.checkpoint
kept_files.py  where the damaged files stay

recovery.py    makes one stopped controller the only voter
stored_log.py  reads its metadata, also behind damage
recovered.py   what that controller does at its start
lineage.py     tells a recovered log from the former one
outdated.py    keeps out voters that have the former one
"""
