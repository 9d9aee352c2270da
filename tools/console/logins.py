"""Logins, and rate limiting of password guesses.

Always holds:
- The cookie is a random number known only to this process: a restart ends all logins.
- Deleting or recreating a user ends that user's logins.
- Wrong passwords cause a growing delay per sender, so attackers elsewhere lock nobody out.
"""

from __future__ import annotations

import secrets
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from ipaddress import ip_address

import trio

from sheepfs.admin.platforms.console_users import UserBook, UserRecord, is_password_of

LASTS_S = 12 * 3600.0
MOST_LOGINS = 1000
FREE_GUESSES = 3
LONGEST_PAUSE_S = 300.0
MOST_GUESSERS = 10_000
CHECKED_AT_ONCE = 1
MOST_CHECKS = 20
"""Limit on queued password checks: each takes memory and a core."""


class RefusedError(Exception):
    """A login is refused; `str(error)` is the message for the user."""


@dataclass(slots=True)
class Login:
    """A browser of a user that is logged in.

    Attributes:
        token: proves that a form came from a page of the console.
        notices: messages to show once, on the next page.
    """

    name: str
    user: UserRecord
    ends_at: float
    token: str = field(default_factory=secrets.token_urlsafe)
    notices: list[str] = field(default_factory=list)

    @property
    def may_write(self) -> bool:
        """Whether the user may change things."""
        return not self.user.is_read_only


class Logins:
    """The active logins of this console."""

    def __init__(self, users: UserBook, clock: Callable[[], float] = trio.current_time) -> None:
        self._users = users
        self._clock = clock
        self._logins: OrderedDict[str, Login] = OrderedDict()
        self._guesses: OrderedDict[str, tuple[int, float]] = OrderedDict()
        """Sender -> consecutive wrong passwords, and when the next attempt is allowed."""
        self._checks = trio.CapacityLimiter(CHECKED_AT_ONCE)

    async def log_in(self, name: str, password: str, sender: str) -> str:
        """Check a password and return the value for the login cookie. Raises RefusedError."""
        sender = _neighbourhood(sender)
        wrong, until = self._guesses.get(sender, (0, 0.0))
        if (left_s := until - self._clock()) > 0:
            raise RefusedError(f"Too many wrong passwords. Try again in {left_s + 1:.0f} s.")
        if self._checks.statistics().tasks_waiting >= MOST_CHECKS:
            raise RefusedError("Too many logins at once. Try again in a few seconds.")
        # Count the attempt before checking it, so that concurrent guesses are not free.
        self._remember(sender, wrong + 1)
        user = self._users.find(name)
        if not await trio.to_thread.run_sync(is_password_of, user, password, limiter=self._checks):
            raise RefusedError("Wrong name or password.")
        assert user is not None
        self._guesses.pop(sender, None)
        ident = secrets.token_urlsafe(32)
        self._logins[ident] = Login(name, user, self._clock() + LASTS_S)
        while len(self._logins) > MOST_LOGINS:
            self._logins.popitem(last=False)
        return ident

    def _remember(self, sender: str, wrong: int) -> None:
        # An integer power: a float would overflow after about a thousand guesses.
        pause_s = min(2 ** (wrong - FREE_GUESSES), LONGEST_PAUSE_S) if wrong > FREE_GUESSES else 0
        self._guesses[sender] = (wrong, self._clock() + pause_s)
        self._guesses.move_to_end(sender)
        while len(self._guesses) > MOST_GUESSERS:
            self._guesses.popitem(last=False)

    def find(self, ident: str) -> Login | None:
        """Return a login if it is still valid."""
        login = self._logins.get(ident)
        if login is None:
            return None
        if login.ends_at < self._clock() or self._users.find(login.name) != login.user:
            del self._logins[ident]
            return None
        return login

    def log_out(self, ident: str) -> None:
        """End a login."""
        self._logins.pop(ident, None)


def _neighbourhood(address: str) -> str:
    """Return the rate-limiting key of an address: for IPv6 its /64, which one sender may own."""
    try:
        found = ip_address(address)
    except ValueError:
        return address
    if found.version == 6 and found.ipv4_mapped:
        return str(found.ipv4_mapped)
    return found.exploded[:19] if found.version == 6 else address
