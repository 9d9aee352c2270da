"""A segment store that is quick to make, and still takes a whole object in one row."""

from storaged.store.segments.sizes import Sizes

SMALL_STORE = Sizes(log=2304, segment=4096, most_segments=256, pool=1100)
