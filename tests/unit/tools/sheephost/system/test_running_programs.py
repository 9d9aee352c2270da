"""Which processes of a host run code that has been replaced."""

from sheephost.system import running_programs


def test_only_a_keeper_with_a_deleted_library_is_reported(machine):
    machine.openers |= {"/mnt/old": "", "/mnt/new": "", "/mnt/other": ""}
    for pid, (script, library) in enumerate(
        [
            ("keeper.py", "libc.so.6 (deleted)"),
            ("keeper.py", "libc.so.6"),
            ("a.py", "a.so (deleted)"),
        ]
    ):
        (process := machine.proc / f"10{pid}").mkdir(parents=True)
        (process / "comm").write_text("python3\n")
        (process / "cmdline").write_text(f"python3\0-IS\0/opt/{script}\0{pid}\0")
        (process / "exe").symlink_to("/usr/bin/python3")
        (process / "maps").write_text(f"1000-2000 r-xp 0 08:01 7 /usr/lib/{library}\n")
    (machine.proc / "999").mkdir()  # It has just ended.
    assert running_programs.mounts_with_outdated_keepers(machine) == ["/mnt/old"]
