"""A client that counts the keys that etcd has to visit for it, whether or not they are sent."""

from fakes.memory_etcd import FakeEtcd


class CountingEtcd(FakeEtcd):
    visited = 0

    async def get(self, key):
        self.visited += 1
        return await super().get(key)

    async def list(self, prefix):
        found, revision = await super().list(prefix)
        self.visited += len(found)
        return found, revision

    async def read(self, keys, prefixes, after, known=None):
        reading = await super().read(keys, prefixes, after, known)
        self.visited += len(keys) + reading.total
        return reading

    async def replay(self, first, last):
        found = await super().replay(first, last)
        self.visited += sum(len(each.put) + len(each.deleted) for each in found)
        return found
