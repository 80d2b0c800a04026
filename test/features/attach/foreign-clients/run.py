"""Does what its argument lists, [[module, verb, url, argument…], …], and prints the answers as a list.

What the modules print goes to stderr.
"""

import json
import sys
from contextlib import redirect_stdout
from importlib import import_module


def driver(url: str) -> str:
    return "postgresql+psycopg://" + url.split("://", 1)[1]


steps = json.loads(sys.argv[1])
with redirect_stdout(sys.stderr):
    answers = [getattr(import_module(module), verb)(driver(url), *rest) for module, verb, url, *rest in steps]
print(json.dumps(answers))
