"""The small files beside the segments: checkpoints, flush marks, and a directory's identity.

checkpoints.py      Kafka's text files: offset checkpoints, leader epochs, `partition.metadata` and
                    `meta.properties`. Start here
flush_marks.py      how much of an active segment need not be checked after a crash
write_times.py      when each log had reached certain offsets, which tells the age of producers
inventory.py        `raftlog-directory.json`, which reveals a missing, empty or stale log directory
identity_files.py   repairs `meta.properties` and the inventory
file_damage.py      reads a file that may be damaged, and describes the damage
checked_json.py     JSON files with a checksum on a second line
json_checksums.py   JSON files with a checksum as their last field, which earlier releases can read
bit_flips.py        corrects one flipped bit with the help of a CRC
"""
