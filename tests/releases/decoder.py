"""Runs with a release's code: reads [[label, class, text], …], and prints {label: its error}.

A class that the release lacks is left out, and an accepted text has an empty error.
"""

import json
import os
import sys
from importlib import import_module
from pathlib import Path

root = Path(os.environ["PYTHONPATH"])
classes = {}
for file in root.rglob("*.py"):
    if "(Record):" in file.read_text() or file.stem == "clustermap":
        module = import_module(".".join(file.relative_to(root).with_suffix("").parts))
        assert Path(module.__file__) == file
        classes |= vars(module)

errors = {}
for label, name, text in json.load(sys.stdin):
    if name in classes:
        try:
            classes[name].decode(text.encode())
            errors[label] = ""
        except Exception as error:
            errors[label] = repr(error)
json.dump(errors, sys.stdout)
