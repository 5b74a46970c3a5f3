"""Threads decode messages without a lock, so msgspec must not show one a type that another is still analysing."""

import subprocess
import sys

# msgspec evaluates the annotation of ``Inner`` while it analyses ``Outer``.
SCRIPT = """
import threading, msgspec

def decode():
    print(msgspec.json.decode('{"inner": {"number": 1}}', type=Outer).inner.number)

def int_after_decoding_in_thread():
    if threading.current_thread() is threading.main_thread():
        (thread := threading.Thread(target=decode)).start()
        thread.join()
    return int

class Inner(msgspec.Struct):
    number: "int_after_decoding_in_thread()"

class Outer(msgspec.Struct):
    inner: Inner

decode()
"""


def test_two_threads_decode_new_type_together():
    ended = subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, text=True, timeout=50)
    assert (ended.returncode, ended.stdout.split()) == (0, ["1", "1"]), ended.stderr
