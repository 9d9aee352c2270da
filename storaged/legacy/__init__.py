"""Old data directories, with a file for each object: reading them, and converting them.

Only the daemon's start and the rescue tool import this package. Begin with conversion.py.
"""
