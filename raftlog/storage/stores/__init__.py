"""The real object stores of the archive. `environment.ObjectStore` is their contract.

opening.py      opens the store that `archive.url` names, for a node or a tool. Start here
keys.py         the keys that every store accepts
limits.py       how large each kind of object may be
directory.py    a directory, such as a network drive
drafts.py       how a file appears there as a whole
threads.py      the threads for a drive that may hang
s3.py           a bucket, by the package obstore
s3_access.py    the server and the credentials of a bucket
"""
