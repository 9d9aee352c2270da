"""Storage hosts that pass the cluster key to each other, in one process."""

import json
from contextlib import asynccontextmanager
from types import SimpleNamespace

from fakes.memory_etcd import FakeServer
from sheepfs.admin.base.session import Session
from sheepfs.core.errors import UnreachableError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Delete, Put, Transaction
from sheepfs.core.records import ClusterConfig
from sheepfs.identity.authority import Authority, new_id
from sheepfs.identity.roles import Role
from sheepfs.metadata import key_transfer, secret_records
from sheepfs.metadata.catalog import Catalog
from sheephost.restore import sealing

KEYS = Keys("test")
PATH, SECRET = KEYS.backup_targets + "offsite", b"the key of all backups"
HOSTS = ("host1", "host2", "host3")


class Site:
    """Three storage hosts with certificates, on an etcd that lets everybody do everything."""

    def __init__(self, directory):
        self.directory = directory
        self.server = FakeServer()
        self.authority = Authority.create("test")
        self.down = set()
        for name in HOSTS:
            self.issue(Role.NODE, name)
        self.write({PATH: SECRET, KEYS.authority: json.dumps(self.authority.pack()).encode()})

    def issue(self, role, name, days=1):
        self.authority.issue(new_id(role), name, self.directory / name, days)

    def session(self, name):
        store = self.server.client()
        store.identity = name and self.directory / name
        return Session.over(Catalog(store, KEYS), ClusterConfig("ab" * 16))

    def secrets(self, name):
        return self.session(name).catalog.secrets

    async def seal(self, name="host1"):
        return " ".join(await sealing.keep_sealed(self.session(name)))

    def stored(self):
        return {k: kv.value for k, kv in self.server.keys.items() if k.startswith(KEYS.secrets)}

    def write(self, values):
        changes = [Delete(k) if value is None else Put(k, value) for k, value in values.items()]
        self.server.commit(Transaction([], changes))

    async def read_map(self, *_):
        nodes = {n: SimpleNamespace(address=name) for n, name in enumerate(HOSTS, 1)}
        return SimpleNamespace(map=SimpleNamespace(nodes=nodes, cluster=""))

    @asynccontextmanager
    async def connect(self, name, *_, **__):
        if name in self.down:
            raise UnreachableError("it is down")
        yield SimpleNamespace(call_json=lambda _, asked: self.secrets(name).answer_transfer(asked))


def make_site(tmp_path, monkeypatch):
    made = Site(tmp_path)
    monkeypatch.setattr(secret_records, "read_map", made.read_map)
    monkeypatch.setattr(key_transfer, "connect_node", made.connect)
    return made
