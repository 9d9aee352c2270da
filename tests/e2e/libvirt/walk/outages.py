"""A host that cannot tell its VMs for the length of one command."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass


@dataclass(frozen=True)
class Outage:
    """A stopped libvirt or scheduler. Without a host, everything runs."""

    host: object = None
    service: str = ""

    @classmethod
    def choose(cls, site, chance, hosts):
        """Return an outage of one of these hosts with this probability, and otherwise none."""
        if site.random.random() >= chance:
            return cls()
        service = site.random.choice(["libvirt", "libvirt", "scheduler"])
        return cls(site.random.choice(hosts), service)

    def __str__(self):
        return f", while the {self.service} of {self.host.name} is stopped" if self.host else ""

    def choose_host(self, site):
        """Return a host on which everything runs."""
        return site.random.choice([host for host in site.hosts if host is not self.host])

    def lasting(self):
        """Return a context in which the service is stopped."""
        if self.host is None:
            return nullcontext()
        if self.service == "libvirt":
            return self.host.without_libvirt()
        return self.host.without_scheduler()
