"""The location of a target, as people type it.

Always holds:
- What looks like another machine is never taken for a local folder; `./` in front makes it one.
- No error quotes a location: it may hold a password.
"""

from __future__ import annotations

import os
import re

from sheepfs.core.errors import UsageError

_BUCKET = (
    "write a bucket as s3://BUCKET/PREFIX; the server and the credentials are given separately"
)
_MOUNT = "mount a share first, and give its directory"
_REMOTE = re.compile(
    r"""[^/]* [:@\\\uff1a]                   # scp, NFS, rclone, restic, an ARN, Windows
    | [\w+]+ ;? //                           # a URL without its colon
    | (s3a?|b2|gs|nfs|smb|cifs|sftp|ssh) /
    | [\w-]+ (\.[\w-]+)* \.(\d+|[a-z]{2,}) /  # a server, and a path
    | \d+ (\.\d+){3} $ | [\w.-]+ \.(com|net|org|io|cloud|local|lan) $""",
    re.IGNORECASE | re.VERBOSE,
)


def parse(text: str, *, may_be_new: bool = False) -> str:
    """Return `s3://BUCKET/PREFIX` or an absolute path. Raises UsageError.

    Args:
        may_be_new: also refuse the odd paths that earlier versions may have made targets.
    """
    scheme, is_url, rest = text.partition("://")
    is_padded = text != text.strip() or not text.isprintable()
    if not text or (may_be_new and is_padded):
        raise UsageError(
            "the location is empty, or has an invisible character or a space at an end"
        )
    if is_url and scheme.lower() == "s3" and "@" not in rest.partition("/")[0]:
        return "s3://" + rest.rstrip("/")
    if local := re.fullmatch(r"file:(?://localhost(?=/)|//|(?!//))(\.{0,2}/.*)", text, re.I):
        text = local[1]
    elif is_url:
        raise UsageError(
            "a target is a directory or s3://BUCKET/PREFIX; the server and the credentials are"
            f" given separately. Or {_MOUNT}"
        )
    if _REMOTE.match(text) or (may_be_new and text.startswith("//")):
        raise UsageError(
            f"the location looks like another machine: {_MOUNT}, or {_BUCKET}."
            " For a local folder of that name, start with ./ or a single /"
        )
    if text[0] in "~$%'\"`<\u2018\u201c\u201e":
        raise UsageError(f"the location starts with {text[0]}: give the directory's full path")
    return os.path.abspath(text)
