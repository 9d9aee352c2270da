"""`python -m sim.scale NODES IDLE_S`: measure one size, and print JSON for `tools/bench scale`."""

import json
import logging
import sys

from sim.scale.events import measure

logging.disable(logging.WARNING)
nodes, idle_s = int(sys.argv[1]), float(sys.argv[2])
print(json.dumps(measure(nodes, idle_s, lambda line: print(line, file=sys.stderr))))
