"""The object stores of the archive: implementations of `environment.ObjectStore`.

opening.py      opens the store that `archive.url` names, for a node or a tool. Start here
keys.py         validates keys, in the same way for every store
limits.py       the largest size of each kind of object
directory.py    a store in a directory, such as a network drive
drafts.py       writes a file of a directory store atomically
threads.py      the thread pool of a directory store, whose drive may hang
s3.py           a store in an S3 bucket, using the package obstore
s3_access.py    chooses the endpoint and the credentials of a bucket
"""
