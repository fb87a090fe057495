"""What the node and the tools share. It imports nothing from the other folders.

Start with protocol/ for Kafka's messages, or with environment.py for how time, disk and network
reach a node. Each entry imports only from those below it in this list.

protocol/        PURE: encodes and decodes API messages and record batches
config/          the settings of a node, a topic and a group
slices.py        splits long computations so that they do not block the event loop
dead_letters.py  the name and the configs of a group's dead-letter topic
environment.py   the interfaces to clock, random numbers, disk, object store and network
background.py    background tasks, and the handling of their errors
alarm.py         a cheap timer for the deadlines of requests
extras.py        optional packages, and the command that installs them
state_topics.py  the topics that hold state, and the configs that they need
backoff.py       exponential backoff for retries
lateness.py      PURE: the age of a reader's oldest due record, and when that is a warning
codes.py         the numbers of Kafka's APIs and errors
ids.py           type aliases, reserved ids and the names of internal topics
errors.py        the exceptions of a node, with their Kafka error codes
text/            parses and formats text: encodings, CSV, JSON, property files, times, addresses
compiled.py      lets a node load compiled versions of its busiest modules
system/          what differs between Linux, macOS and Windows
grouping.py      groups values by a key
version.py       the version and the commit
"""
