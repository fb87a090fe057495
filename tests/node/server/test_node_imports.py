"""A node's process loads no large package that it does not use."""

import subprocess
import sys

PROGRAM = """
import sys
from raftlog.node.quorum.engine.no_cipher import leave_out_cipher

leave_out_cipher()
import raftlog.node.server.node
from raftlog.node.quorum.engine.syncobj import own_copy

own_copy()
print("cryptography" in sys.modules)
"""


def test_the_raft_engine_works_without_cryptography() -> None:
    assert (
        subprocess.check_output([sys.executable, "-P", "-c", PROGRAM], text=True).strip() == "False"
    )


def test_garbage_is_collected_again_after_a_step_of_the_start() -> None:
    program = """
import gc
from raftlog.base.system.garbage import long_lived_objects

with long_lived_objects():
    assert not gc.isenabled()
assert gc.isenabled()
"""
    subprocess.run([sys.executable, "-P", "-c", program], check=True)
