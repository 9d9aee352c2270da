"""What every subject needs: the client and its parts, names, result records, settings and events.

The codes of findings are here too, because several subjects raise findings.
"""
