"""The settings of a node (node.py), a topic, a group and client metrics.

types.py says what a setting is.

To add a setting, add a field to the class in the module it belongs to. loading.py reads and checks
the settings of a node, and variables.py finds them in the environment. ignored.py has those of
Kafka without an effect here. archive_url.py reads the addresses of the archive. fields.py compares
and prints settings.
"""
