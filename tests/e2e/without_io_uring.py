"""Run the program in the arguments with io_uring forbidden, as container runtimes do.

Source: seccomp(2).
"""

import ctypes
import errno
import os
import struct
import sys

IO_URING_SETUP = 425
PR_SET_SECCOMP, PR_SET_NO_NEW_PRIVS, MODE_FILTER = 22, 38, 2
LOAD, IF_EQUAL, RETURN = 0x20, 0x15, 0x06
ERRNO, ALLOW = 0x50000, 0x7FFF0000
RULES = (
    (LOAD, 0, 0, 0),
    (IF_EQUAL, 0, 1, IO_URING_SETUP),
    (RETURN, 0, 0, ERRNO | errno.EPERM),
    (RETURN, 0, 0, ALLOW),
)

if __name__ == "__main__":
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in RULES))
    program, prctl = struct.pack("HP", len(RULES), ctypes.addressof(code)), ctypes.CDLL(None).prctl
    assert not prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    assert not prctl(PR_SET_SECCOMP, MODE_FILTER, program, 0, 0)
    os.execvp(sys.argv[1], sys.argv[1:])
