"""Records what each release since 0.5.0 computes for the loops of ``loops.py``, in ``VERSION.json`` beside it."""

import os
import subprocess
import sys
import tempfile
from itertools import dropwhile
from pathlib import Path

from tests.support.released_version import COMMITS, extract_commit

FOLDER = Path(__file__).parent

for version in dropwhile(lambda version: version != "0.5.0", COMMITS):
    with tempfile.TemporaryDirectory() as directory:
        extract_commit(COMMITS[version], Path(directory), "tests")
        command = [sys.executable, FOLDER / "loops.py", FOLDER / f"{version}.json"]
        subprocess.run(command, cwd=directory, env=os.environ | {"PYTHONPATH": directory}, check=True)
