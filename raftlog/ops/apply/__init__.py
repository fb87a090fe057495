"""`raftlog apply`: keeps a cluster's topics, users, rights and quotas equal to one TOML file.

Start with run.py, which has the steps in their order.

definition.py     PURE: what a file or a cluster defines
file_parser.py    reads and checks a file, and names the line of each mistake
file_writer.py    PURE: the text of the file for a definition
cluster_state.py  reads the definition of a running cluster
diff.py           PURE: the steps that lead from a cluster to a file, in a safe order
steps.py          PURE: the kinds of steps, and how each is shown
creations.py      sends the new topics in groups
logins.py         keeps the passwords of new users on disk
run.py            plans, lets the cluster check the plan, and makes the changes
"""
