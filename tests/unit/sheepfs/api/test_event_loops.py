"""Each blocking connection has an event loop of its own, so modules may share nothing of trio's."""

import importlib
import pkgutil

import sheepfs

OF_ONE_LOOP = ("trio", "trio.lowlevel")


def test_no_module_or_class_holds_an_object_of_one_event_loop():
    shared = []
    for found in pkgutil.walk_packages(sheepfs.__path__, "sheepfs."):
        module = importlib.import_module(found.name)
        classes = [each for each in vars(module).values() if isinstance(each, type)]
        for owner in (module, *(each for each in classes if each.__module__ == found.name)):
            shared += [
                f"{found.name}: {name}"
                for name, value in vars(owner).items()
                if type(value).__module__ in OF_ONE_LOOP and type(value).__name__ != "RunVar"
            ]
    assert not shared
