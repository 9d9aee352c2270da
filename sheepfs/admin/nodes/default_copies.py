"""The cluster's number of copies for new disks, where their creator names none."""

from __future__ import annotations

from sheepfs.admin.base.client import with_session
from sheepfs.admin.base.session import Session
from sheepfs.admin.base.settings import DISKS
from sheepfs.core.errors import UsageError
from sheepfs.core.names import check_copies
from sheepfs.core.quoting import excerpt


@with_session
async def get_default_copies(session: Session) -> int:
    """Return the default number of copies."""
    return await session.catalog.vdis.default_copies()


@with_session
async def set_default_copies(session: Session, copies: int) -> int:
    """Set and return the default; existing disks keep theirs. Raises UsageError."""
    if type(copies) is not int:
        raise UsageError(f"copies {excerpt(copies)}: give a whole number")
    check_copies(copies)
    return (await DISKS.change(session, copies=copies)).copies
