"""The installed orjson stays within its buffer. Run this before you allow a newer version."""

import os
import subprocess
import sys

PROGRAM = """
import orjson
for count in range(300):
    orjson.dumps([*["x" * 200] * count, *range(10**12, 10**12 + 200)])
    nested = 1
    for _ in range(100):
        nested = ["x" * (count % 60), [1, nested, 1, None]]
    orjson.dumps(nested)
"""


def test_numbers_behind_long_items_do_not_overflow_the_buffer():
    # Python's debug allocator aborts the process if a byte behind a block has changed.
    guarded = os.environ | {"PYTHONMALLOC": "debug"}
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, env=guarded, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
