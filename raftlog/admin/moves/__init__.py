"""Moving replicas between brokers. `Admin`'s methods for this are in ../moving.py: start there.

survey.py      where the partitions are now
placement.py   where they should be (pure)
results.py     what a plan changes, as `Admin` returns it
balance.py     carries out a plan in small, throttled steps
reassigning.py starts a plan at once, and compares the cluster with it
leaving.py     empties a broker, and checks whether a lost one can be replaced; cordons.py keeps new
               partitions away from it
watch.py       measures the progress of moves
plan.py        plans in the format of kafka-reassign-partitions; plan_files.py reads and writes the
               files
"""
