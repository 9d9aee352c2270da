"""The gate before a change that daemons of an older version would ignore or undo."""

from __future__ import annotations

from sheepfs.admin.base.session import Session
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.core.features import FEATURES
from sheepfs.metadata.older_programs import refuse_older_daemons
from sheepfs.metadata.transactions import Draft


async def require_level(session: Session) -> None:
    """Refuse while storage daemons run whose protocol level is too low for this version.

    Raises:
        TerminalError: it names the nodes, and how to upgrade them.
        UnreachableError: etcd does not answer.
    """
    try:
        await refuse_older_daemons(session.store, session.keys)
    except UsageError as error:
        raise TerminalError(str(error)) from error


async def require_feature(session: Session, feature: str, draft: Draft | None = None) -> None:
    """Like `require_level`, because every supported daemon has every feature."""
    if feature not in FEATURES.split():
        raise TerminalError(f"this version of sheepfs has no feature '{feature}'")
    if draft is not None:
        draft.unchanged(session.keys.map, (await session.known_map())[1])
    await require_level(session)
