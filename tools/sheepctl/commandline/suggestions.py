"""What a user may have meant by a command or an option that does not exist."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from difflib import get_close_matches

from sheepctl.commandline.outline import DUPLICATES, OUTLINES

MOST = 5
"""Suggestions for one word."""
_CUTOFF = 0.7
"""How alike two words must be, from 0 to 1. difflib's own 0.6 matches unrelated short words."""
_COMMON_VERBS = {
    *("list", "info", "show", "status", "create", "add", "delete", "remove", "purge"),
    *("set", "start", "run", "pause", "resume"),
}
"""These say nothing of what is meant: `quota add` is no attempt at `drive add`."""

SYNONYMS = (
    "list ls",
    "create add new",
    "delete remove purge rm del destroy",
    "info show status describe",
    "rename mv move",
    "clone cp copy",
    "resize grow extend shrink",
    "rollback revert",
    "restore undelete",
    "snapshot snap",
    "start run",
    "pause stop",
    "vdi disk disks volume volumes image",
    "settings config",
    "events log logs",
)
"""Words that people use for each other."""

JOBS = {
    "health": ("cluster status",),
    "upgrade": ("host restart", "cluster upgrade"),
    "update": ("host restart",),
    "reboot": ("host maintenance",),
    "cluster health": ("cluster status",),
    "cluster create": ("cluster init",),
    "host add": ("cluster token", "join"),
    "host reboot": ("host maintenance",),
    "host status": ("host list",),
    "host upgrade": ("host restart",),
    "drive status": ("drive list",),
    "node add": ("drive add", "cluster token"),
    "snapshot restore": ("vdi rollback", "trash restore"),
    "trash empty": ("trash purge",),
    "backup check": ("backup verify",),
    "backup create": ("backup run",),
    "backup delete": ("backup forget", "backup prune"),
    "backup status": ("schedule list", "backup list"),
    "metadata recovery": ("metadata status", "metadata recover"),
    "metadata restore": ("metadata status", "cluster restore"),
    "vm backup": ("backup run", "schedule add"),
}
"""What people try for a job -> the commands for it, where similar words would mislead."""


def similar_commands(group: str, word: str) -> list[str]:
    """Return the advertised commands that a word may mean, the likeliest first.

    Args:
        group: the words that were typed between `sheepctl` and this word.
    """
    word = word.lower()
    own, others = _commands_in_and_outside(group)
    likely = {*map(_name, own), *" ".join(SYNONYMS).split()}
    known = {*likely, *map(_name, (*others, *JOBS))}
    # A known word is no typo: `cluster remove` must not suggest `cluster recover`.
    words = [word] if word in known else _corrections(word, likely) or _corrections(word, known)
    found = [path for each in words for path in _commands_for(group, each)]
    return list(dict.fromkeys(DUPLICATES.get(path, path) for path in found))[:MOST]


def similar_options(words: Iterable[str], options: Collection[str]) -> list[str]:
    """Return the closest of a command's options for each word that looks like a mistyped one."""
    # The dashes are left out, since they would make all options look alike.
    names = {option.lstrip("-"): option for option in options}
    typed = [word.partition("=")[0].lstrip("-").lower() for word in words if word.startswith("-")]
    return [names[name] for word in typed for name in _corrections(word, names)[:1]]


def _corrections(word: str, known: Collection[str]) -> list[str]:
    """Return the known words that begin with a word, or else the one that is most like it."""
    begun = [each for each in known if len(word) > 2 and each.startswith(word)]
    # difflib makes too much of swapped letters: it takes `rezise` for `reset`.
    swapped = [each for each in known if sorted(each) == sorted(word)]
    return sorted(begun or swapped) or get_close_matches(word, known, 1, _CUTOFF)


def _commands_for(group: str, word: str) -> list[str]:
    """Return the commands for a correctly spelt word; those of the same group if it has any."""
    if job := JOBS.get(f"{group} {word}".strip()):
        return list(job)
    own, others = _commands_in_and_outside(group)
    if group:
        others = [path for path in others if _name(path) not in _COMMON_VERBS]
    synonyms = {word}.union(*(line.split() for line in SYNONYMS if word in line.split()))
    return _named(synonyms, own) or _named({word}, others) or _named(synonyms, others)


def _commands_in_and_outside(group: str) -> tuple[list[str], list[str]]:
    """Return the commands of a group, and all others, in the order of the help."""
    paths = [
        f"{parent} {name}".strip()
        for parent, outline in OUTLINES.items()
        for names in outline.sections.values()
        for name in names
    ]
    paths += DUPLICATES
    own = [path for path in paths if path.rpartition(" ")[0] == group]
    return own, [path for path in paths if path not in own]


def _name(path: str) -> str:
    return path.rpartition(" ")[2]


def _named(names: Collection[str], paths: list[str]) -> list[str]:
    return [path for path in paths if _name(path) in names]
