"""The settings of a node, and the configs of topics, groups and client metrics.

Start with types.py, then read node.py and loading.py. To add a setting, add a field to the class of
its subject. The description of that field appears on the page `configuration` of the manual.

types.py           what a setting is: its name, type, default and valid values
node.py            `Settings`, which has all settings of a node
security.py        the settings of TLS and SASL
share.py           the settings of share groups
streams.py         the settings of streams groups
archive.py         the settings of the archive; archive_url.py parses its addresses
flushing.py        whether the given settings make a node durable
kafka_defaults.py  the built-in values that differ from Kafka's
fields.py          the base class that compares and prints settings
ignored.py         Kafka's settings that are accepted but have no effect
loading.py         loads and validates the settings of a node
variables.py       finds settings in environment variables
topic.py           the configs of a topic
successors.py      translates the topic configs of older Kafka releases
group.py           the configs of a group
client_metrics.py  the configs of a subscription to client metrics
"""
