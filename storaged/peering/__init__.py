"""After all members of a group were down: comparing their copies, and keeping what diverged."""
