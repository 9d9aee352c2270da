"""What the next process of a mount finds after a SIGKILL."""

from __future__ import annotations

import os

from sheepfs.runtime.journal import Journal, create_file


def copied(journal: Journal) -> Journal:
    """Return a journal that begins with what is there now; the former process changes its own."""
    file = create_file()
    size = os.fstat(journal.file).st_size
    os.ftruncate(file, size)
    place = 0
    while place < size:
        try:
            start = os.lseek(journal.file, place, os.SEEK_DATA)
        except OSError:
            break  # Only a hole is left.
        place = os.lseek(journal.file, start, os.SEEK_HOLE)
        os.pwrite(file, os.pread(journal.file, place - start, start), start)
    return Journal(file)
