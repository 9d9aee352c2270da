"""An object's file is opened in two steps, so that many tables are read at once."""

from fakes.faulty_disk import FaultyDisk
from store.test_intent_log import A, prepared, start


def test_an_object_is_closed_until_its_table_is_read():
    disk = FaultyDisk()
    prepared(disk).close()
    store = start(disk)
    assert store.is_closed(A)
    store.open_all(store.open_cached([A]))
    assert not store.is_closed(A)
