"""The commands that work on this machine, one file each.

Their logic is in `raftlog.local` and `raftlog.datadir`.

options.py has the option that `up`, `status` and `down` share. up_view.py prints what happens while
`up` runs.
"""
