"""The console in a real Chromium: from a click to the file in the mount."""

from __future__ import annotations

import json
import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from axe_core_python.selenium import Axe
from selenium.common.exceptions import StaleElementReferenceException, TimeoutException
from selenium.webdriver import Chrome, ChromeOptions
from selenium.webdriver.chrome.service import Service
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.ui import WebDriverWait

from console.changes import ASKED_FIRST
from e2e.mounted_cluster import Mounted
from e2e.soak import in_soak, slow

pytestmark = [
    slow,
    pytest.mark.e2e,
    pytest.mark.skipif(
        not shutil.which("chromedriver"), reason="there is no chromedriver: apt install it"
    ),
]

TOLD_S = 5.0
HEALTHY = "Every disk has all of its copies"


class Visitor:
    """Somebody at a browser, who reads, clicks and types."""

    def __init__(self, chrome: Chrome, url: str, pictures: Path) -> None:
        self._pictures = pictures
        self.chrome = chrome
        self._url = url

    def open(self, path: str) -> None:
        self.chrome.get(self._url + path)

    def text(self, part: str = "") -> str:
        """Return what is to be read on the page, or in a part of it."""
        where = (By.CLASS_NAME, part) if part else (By.TAG_NAME, "body")
        return self.chrome.find_element(*where).text

    def sees(self, text: str, within_s: float = 60.0) -> float:
        """Wait until a text is there; returns how long that took."""
        return self.waits(lambda: text in self.text(), f"{text!r}", within_s)

    def waits(self, is_so: Callable[[], bool], what: str, within_s: float = 60.0) -> float:
        began = time.monotonic()
        try:
            # What is looked at may be replaced just then, by another page or by news.
            wait = WebDriverWait(self.chrome, within_s, 0.1, [StaleElementReferenceException])
            wait.until(lambda _: is_so())
        except TimeoutException:
            pytest.fail(f"no {what} within {within_s} s in {self.text()}")
        return time.monotonic() - began

    def tab_to(self, what: str, keys: str) -> None:
        """Press Tab until something that is called so has the focus, then other keys."""
        for _ in range(40):
            ActionChains(self.chrome).send_keys(Keys.TAB).perform()
            here = self.chrome.switch_to.active_element
            if what in (here.text, here.get_attribute("name")):
                here.send_keys(keys)
                return
        pytest.fail(f"the keyboard does not lead to {what!r}")

    def click(self, text: str) -> None:
        """Click a link, a button, or the title of a folded part."""
        path = f"//*[self::a or self::button or self::summary][text()='{text}']"
        self.waits(lambda: not self.chrome.find_element(By.XPATH, path).click(), f"{text!r}")

    def inspect(self, name: str) -> None:
        """Check the page's accessibility and width, and leave screenshots in the test's files."""
        run, emulate = self.chrome.execute_script, "Emulation.setDeviceMetricsOverride"
        for width, file in ((390, f"{name}-narrow.png"), (1200, f"{name}.png")):
            screen = {"width": width, "height": 400, "deviceScaleFactor": 1, "mobile": False}
            self.chrome.execute_cdp_cmd(emulate, screen)
            screen["height"] = run("return document.documentElement.scrollHeight")
            self.chrome.execute_cdp_cmd(emulate, screen)
            self.chrome.save_screenshot(self._pictures / file)
            assert run("return document.documentElement.scrollWidth") <= width
        assert not Axe().run(self.chrome)["violations"]

    def fill(self, what: str, button: str, **fields: str) -> None:
        """Open the form that is called so, fill it in, and send it."""
        form = self.chrome.find_element(By.XPATH, f"//details[summary[text()='{what}']]")
        if form.get_attribute("open") is None:
            form.find_element(By.TAG_NAME, "summary").send_keys(Keys.ENTER)
        for name, text in fields.items():
            field = form.find_element(By.NAME, name)
            if field.get_attribute("type") not in ("file", "select-one"):
                field.clear()
            field.send_keys(text)
        form.find_element(By.XPATH, f".//button[text()='{button}']").click()


@pytest.fixture
def visitor(mounted: Mounted, tmp_path: Path) -> Iterator[Visitor]:
    """Somebody who has logged in."""
    cluster = mounted.cluster
    cluster.serve_console()
    user = json.loads(cluster.sheepctl("console", "user", "create", "ann", "--json").stdout)
    options = ChromeOptions()
    options.binary_location = shutil.which("chromium") or ""
    # The sandbox is not for root, and /dev/shm may be small.
    for option in ("headless=new", "no-sandbox", "disable-dev-shm-usage", "disable-gpu"):
        options.add_argument(f"--{option}")
    # Chromium calls home at every start.
    options.add_argument("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")
    chrome = Chrome(options, Service(shutil.which("chromedriver")))
    try:
        chrome.implicitly_wait(60)  # What the console learns late comes with a refresh.
        found = Visitor(chrome, f"http://{cluster.address('console')}", tmp_path)
        found.open("/")
        chrome.find_element(By.NAME, "name").send_keys("ann")
        chrome.find_element(By.NAME, "password").send_keys(user["password"], Keys.ENTER)
        found.sees(HEALTHY)
        yield found
    finally:
        chrome.quit()
        cluster.sheepctl("console", "user", "delete", "ann")
        cluster.console.stop()
        # No host runs schedules here, so one that stayed would alarm the next visitor.
        for schedule in json.loads(cluster.sheepctl("schedule", "list", "--json").stdout):
            cluster.sheepctl("schedule", "remove", schedule["name"])


def test_what_is_clicked_happens_in_the_mount(visitor: Visitor, mounted: Mounted) -> None:
    disk = mounted.path / "web/vm1.raw"
    visitor.open("/disks")
    visitor.fill("New disk", "Create", name="web/vm1", size="64M")
    visitor.sees("You created web/vm1.raw, 64 MiB.")
    visitor.waits(disk.exists, "file in the mount")
    with disk.open("r+b", buffering=0) as file:
        file.write(b"a" * 4096)
        os.fsync(file.fileno())
        visitor.sees("In use on\n" + os.uname().nodename)
        visitor.fill("Snapshot", "Take a snapshot", tag="before")
        visitor.sees("You took the snapshot web/vm1@before.raw.")
        visitor.fill("Grow", "Grow", size="128M")
        visitor.sees("You resized web/vm1.raw to 128 MiB.")
        visitor.waits(lambda: disk.stat().st_size == 128 << 20, "larger file")
        visitor.fill("Clone", "Clone", name="web/vm2")
        visitor.sees("You cloned web/vm1.raw as web/vm2.raw.")
        clone = disk.with_name("vm2.raw")
        visitor.waits(clone.exists, "clone in the mount")
        assert clone.read_bytes()[:4096] == b"a" * 4096
        visitor.chrome.find_element(By.LINK_TEXT, "web/vm1.raw").click()
        visitor.fill("Delete", "Delete web/vm1.raw")
        visitor.sees("is attached by")
        assert disk.exists()
    visitor.open("/disks?q=vm2")
    visitor.chrome.find_element(By.LINK_TEXT, "web/vm2.raw").click()
    visitor.fill("Delete", "Delete web/vm2.raw")
    visitor.sees("it is in the trash")
    visitor.waits(lambda: not clone.exists(), "file that is gone")
    visitor.open("/trash")
    visitor.chrome.find_element(By.XPATH, "//button[text()='Restore']").click()
    visitor.sees("You restored web/vm2.raw.")
    visitor.waits(clone.exists, "file that is back")
    visitor.open("/")
    visitor.sees("ann restored web/vm2.raw")
    roll_back_protect_and_delete_the_snapshot(visitor, mounted, disk)


def roll_back_protect_and_delete_the_snapshot(
    visitor: Visitor, mounted: Mounted, disk: Path
) -> None:
    visitor.open("/disks?q=vm1")
    visitor.chrome.find_element(By.PARTIAL_LINK_TEXT, "web/vm1.raw").click()
    disk.write_bytes(b"b" * 4096)
    visitor.fill("Roll back", "Roll back…")
    visitor.sees("Everything written to web/vm1.raw since")
    visitor.chrome.find_element(By.LINK_TEXT, "Cancel").click()
    visitor.fill("Roll back", "Roll back…")
    visitor.sees("Roll web/vm1.raw back to before?")
    assert disk.read_bytes() == b"b" * 4096
    visitor.tab_to("Roll back", Keys.ENTER)
    visitor.sees("You rolled web/vm1.raw back to before.")
    visitor.waits(lambda: disk.read_bytes()[:4096] == b"a" * 4096, "former content")
    snapshot = disk.with_name("vm1@before.raw")
    visitor.tab_to("Protect", Keys.ENTER)
    visitor.sees("You protected the snapshot web/vm1@before.raw.")
    assert (
        "protected"
        in mounted.cluster.sheepctl("snapshot", "delete", "web/vm1@before", check=False).stderr
    )
    visitor.sees("Unprotect")
    visitor.tab_to("Unprotect", Keys.ENTER)
    visitor.sees("You unprotected the snapshot")
    visitor.sees("Delete…")
    visitor.tab_to("Delete…", Keys.ENTER)
    visitor.sees("Delete the snapshot before of web/vm1.raw?")
    assert snapshot.exists()
    visitor.tab_to("Delete the snapshot", Keys.ENTER)
    visitor.sees("No snapshots yet.")
    visitor.waits(lambda: not snapshot.exists(), "snapshot that is gone")


@in_soak
def test_a_disk_image_is_sent_and_becomes_a_disk(
    visitor: Visitor, mounted: Mounted, tmp_path: Path
) -> None:
    image = tmp_path / "old.img"
    image.write_bytes(os.urandom(9 << 20))
    visitor.open("/disks")
    visitor.fill("Import a disk image", "Import", name="old", file=str(image))
    visitor.sees("imported old.raw from old.img, 9 MiB.")
    assert (mounted.path / "old.raw").read_bytes() == image.read_bytes()
    assert not Axe().run(visitor.chrome)["violations"]
    visitor.chrome.find_element(By.XPATH, "//button[text()='Dismiss']").click()
    visitor.waits(lambda: "imported old.raw" not in visitor.text(), "dismissal")
    assert visitor.chrome.current_url.endswith("/disks")


@in_soak
def test_the_keyboard_alone_is_enough(visitor: Visitor, mounted: Mounted) -> None:
    visitor.open("/")
    visitor.tab_to("Disks", Keys.ENTER)
    visitor.sees("New disk")
    visitor.tab_to("New disk", Keys.ENTER)
    visitor.tab_to("name", "typed")
    visitor.tab_to("Create", Keys.SPACE)
    visitor.sees("You created typed.raw, 20 GiB.")


@in_soak
def test_a_backup_is_restored_and_axe_finds_no_fault(
    visitor: Visitor, mounted: Mounted, tmp_path: Path
) -> None:
    data = b"backed up" * 100_000
    with mounted.create("seen", "1G").open("r+b") as file:
        file.write(data)
        os.fsync(file.fileno())
    location = (str(tmp_path / "target"), "--key-file", str(tmp_path / "key"))
    mounted.cluster.sheepctl("backup", "target", "add", "offsite", *location)
    vdi = json.loads(mounted.cluster.sheepctl("vdi", "info", "seen", "--json").stdout)["id"]
    visitor.open("/backups")
    visitor.sees("offsite")
    visitor.open(f"/disks/{vdi}")
    visitor.fill("Back up", "Back up now")
    visitor.sees("backed up seen.raw to offsite")
    visitor.open("/backups")
    visitor.fill("New schedule", "Create the schedule", name="nightly", disks="se*", at="25:00")
    visitor.sees("write 00:00 to 23:59")
    visitor.fill("New schedule", "Create the schedule", at="18.30")
    visitor.sees("backup to offsite")
    (made,) = json.loads(mounted.cluster.sheepctl("schedule", "list", "--json").stdout)
    assert (made["patterns"], made["at"], made["keep"]["daily"]) == (["se*"], ["18:30"], 7)
    for tag in ("kept", "plain"):
        mounted.cluster.sheepctl("vdi", "snapshot", "seen", "--tag", tag)
    mounted.cluster.sheepctl("snapshot", "protect", "seen@kept")
    snapshot = json.loads(
        mounted.cluster.sheepctl("snapshot", "info", "seen@plain", "--json").stdout
    )["id"]
    questions = [f"/disks/{vdi}/confirm?what={what}&source={snapshot}" for what in ASKED_FIRST]
    visitor.open(f"/disks/{vdi}")
    visitor.sees("kept protected")
    visitor.sees("Last good backups")
    visitor.fill("Restore a backup", "Restore", name="again")
    visitor.sees("from offsite as again.raw", 60)
    visitor.waits((mounted.path / "again.raw").exists, "restored disk")
    with (mounted.path / "again.raw").open("rb") as file:
        assert file.read(len(data)) == data
    for scheme in ("light", "dark"):
        look = [{"name": "prefers-color-scheme", "value": scheme}]
        visitor.chrome.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": look})
        for view in (
            "/",
            "/disks",
            f"/disks/{vdi}",
            "/backups",
            "/hosts",
            "/hosts/127.0.0.1",
            "/drives/1",
            "/schedules/nightly",
            "/targets/offsite",
            "/vms",
            "/alerts",
            "/jobs",
            "/trash",
            *questions,
        ):
            visitor.open(view)
            visitor.chrome.execute_script(
                "for (const one of document.querySelectorAll('details')) one.open = true"
            )
            faults = Axe().run(visitor.chrome)["violations"]
            assert not faults, f"{view}, {scheme}: {json.dumps(faults, indent=1)}"


@in_soak
def test_news_come_by_themselves_and_disturb_nobody(visitor: Visitor, mounted: Mounted) -> None:
    mounted.cluster.sheepctl("vdi", "create", "one", "1G")
    visitor.open("/disks")
    visitor.sees("one.raw")
    link = visitor.chrome.find_element(By.LINK_TEXT, "one.raw")
    visitor.chrome.execute_script("arguments[0].focus()", link)
    visitor.chrome.execute_script("getSelection().selectAllChildren(arguments[0])", link)
    mounted.cluster.sheepctl("vdi", "create", "another", "1G")
    visitor.sees("another.raw")
    assert visitor.chrome.switch_to.active_element == link
    assert visitor.chrome.execute_script("return String(getSelection())") == "one.raw"
    search = visitor.chrome.find_element(By.NAME, "q")
    search.send_keys("anoth")
    visitor.waits(lambda: "one.raw" not in visitor.text(), "search")
    assert "another.raw" in visitor.text()
    forms_come_and_go_beside_an_open_one(visitor, mounted)


def forms_come_and_go_beside_an_open_one(visitor: Visitor, mounted: Mounted) -> None:
    sheepctl = mounted.cluster.sheepctl
    vdi = json.loads(sheepctl("vdi", "info", "one", "--json").stdout)["id"]
    sheepctl("vdi", "delete", "one")
    visitor.open(f"/disks/{vdi}")
    visitor.sees("This disk is not there any more")
    sheepctl("trash", "restore", "one")
    sheepctl("vdi", "snapshot", "one@a")
    visitor.sees("Roll back")
    visitor.tab_to("Rename", Keys.ENTER)
    visitor.tab_to("name", "half typed")
    field = visitor.chrome.switch_to.active_element
    sheepctl("snapshot", "delete", "one@a")
    visitor.waits(lambda: "Roll back" not in visitor.text(), "form that is gone")
    assert visitor.chrome.switch_to.active_element == field
    assert field.get_property("value").endswith("half typed")


@in_soak
def test_the_page_tells_of_a_dead_node_and_of_a_dead_host(
    visitor: Visitor, mounted: Mounted, record_stall
) -> None:
    mounted.cluster.nodes[3].kill()
    told_s = visitor.waits(lambda: "node 3 at" in visitor.text("health"), "dead node")
    record_stall("the console shows a dead node", told_s, TOLD_S)
    assert visitor.chrome.title.startswith("⚠")
    mounted.start()
    visitor.sees(HEALTHY, 60)
    console = mounted.cluster.console.pid
    assert console is not None
    os.kill(console, signal.SIGSTOP)
    try:
        told_s = visitor.sees("127.0.0.1 does not answer. What you see is from")
        record_stall("the console shows a dead host", told_s, TOLD_S)
        assert HEALTHY in visitor.text()
    finally:
        os.kill(console, signal.SIGCONT)
    visitor.waits(lambda: "does not answer" not in visitor.text(), "answer")


@in_soak
def test_a_schedule_is_managed_and_its_oldest_backup_is_restored(
    visitor: Visitor, mounted: Mounted, tmp_path: Path
) -> None:
    sheepctl, disk = mounted.cluster.sheepctl, mounted.create("mail", "8M")

    def schedules() -> list[dict]:
        return json.loads(sheepctl("schedule", "list", "--json").stdout)

    sheepctl("backup", "target", "add", "nas", f"{tmp_path}/nas", "--key-file", f"{tmp_path}/key")
    sheepctl("schedule", "add", "daily", "mail", "--at=2:00", "--backup=nas", "--keep-last=7")
    visitor.open("/backups")
    visitor.click("daily")
    visitor.fill("Edit", "Save the schedule", at="3:30", last="5")
    visitor.sees("the next run may delete snapshots and backups")
    visitor.inspect("schedule")
    visitor.chrome.find_element(By.NAME, "fewer").click()
    visitor.click("Save the schedule")
    visitor.sees("daily at 03:30")
    visitor.click("Pause")
    visitor.sees("You paused the schedule daily.")
    (found,) = schedules()
    assert (found["state"], found["keep"], found["backup"]) == ("paused", {"last": 5}, "nas")
    for content in (b"old", b"new"):
        with disk.open("r+b", buffering=0) as file:
            file.write(content)
            os.fsync(file)
        visitor.click("Run now")
        visitor.sees("ann ran the schedule daily for 1 disk.")
        visitor.click("Dismiss")
        visitor.waits(lambda: "ann ran" not in visitor.text(), "dismissal")
    visitor.click("Resume")
    visitor.sees("You resumed the schedule daily.")
    assert schedules()[0]["state"] == "active"
    visitor.fill("Delete", "Delete the schedule")
    visitor.sees("No schedules yet.")
    assert not schedules()

    sheepctl("vdi", "rename", "mail", "post")
    visitor.click("nas")
    visitor.sees("mail.raw now post.raw")
    sheepctl("vdi", "delete", "post")
    visitor.sees("mail.raw deleted")
    _, oldest = visitor.chrome.find_elements(By.LINK_TEXT, "Restore…")
    oldest.click()
    visitor.sees("becomes a new disk")
    visitor.inspect("target")
    visitor.fill("Restore a backup", "Restore", name="found")
    visitor.sees("from nas as found.raw.")
    visitor.waits((mounted.path / "found.raw").exists, "restored disk")
    assert (mounted.path / "found.raw").read_bytes().rstrip(b"\0") == b"old"
    sheepctl("backup", "target", "remove", "nas")


@in_soak
def test_the_hosts_page_names_each_drive_and_says_what_to_do(
    visitor: Visitor, mounted: Mounted
) -> None:
    cluster = mounted.cluster
    visitor.click("Hosts")
    visitor.click("Add a drive")
    visitor.click("Add a host")
    visitor.sees("sheepctl drive add")
    visitor.sees("sheepctl join TOKEN")
    cluster.nodes[3].kill()
    visitor.sees("(node 3) down")
    for node in cluster.nodes:
        visitor.sees(f"Directory: {cluster.node_directory(node)}")
    assert visitor.text().count("What to do:") == 1
    visitor.inspect("hosts")
    visitor.click(os.uname().nodename)
    visitor.sees("Do not switch this host off now")
    assert "sheepctl drive replace" not in visitor.text()
    visitor.chrome.find_element(By.CSS_SELECTOR, "#retire3 summary").click()
    visitor.sees("Remove node 3")
    visitor.inspect("host")
    mounted.start()
    visitor.sees("(node 3) ok")
    assert "sheepctl drive replace 3" in visitor.text(), "what was unfolded stays open"
    visitor.click("Start maintenance (up to 2 hours)")
    visitor.click("End maintenance")
    visitor.sees("You ended maintenance")


@in_soak
def test_a_disk_is_created_in_a_class_and_moved(visitor: Visitor, mounted: Mounted) -> None:
    for node in mounted.cluster.nodes:
        mounted.cluster.sheepctl("node", "class", str(node), "ssd")
    visitor.open("/disks")
    visitor.fill("New disk", "Create", name="fast", size="8M", **{"class": "SSDs"})
    visitor.sees("Drive class\nSSDs")
    visitor.sees("(node 3) ok 100 % of the disk")
    disk = mounted.path / "fast.raw"
    visitor.waits(disk.exists, "file in the mount")
    with disk.open("r+b", buffering=0) as file:
        file.write(b"kept")
        visitor.fill("Drive class", "Move the disk", **{"class": "hard"})
        visitor.sees("moving fast.raw to the drive class hdd failed")
        visitor.fill("Drive class", "Move the disk", **{"class": "any"})
        visitor.sees("ann moved fast.raw to the drive class any")
    visitor.sees("Drive class\nany drives")
    assert disk.read_bytes()[:4] == b"kept"


@in_soak
def test_a_finding_is_muted_and_a_report_is_downloaded(
    visitor: Visitor, mounted: Mounted, tmp_path: Path
) -> None:
    mounted.cluster.nodes[3].kill()
    visitor.sees("Consequences")
    visitor.click("Mute node-down 3")
    visitor.inspect("findings")
    visitor.fill("Mute node-down 3", "Mute", length="a week")
    visitor.sees("node-down 3 is muted until")
    visitor.inspect("muted")
    visitor.click("Alerts")
    visitor.sees("Muted findings")
    visitor.inspect("alerts")
    visitor.click("Unmute")
    visitor.sees("You unmuted node-down 3.")
    saving = {"behavior": "allow", "downloadPath": str(tmp_path)}
    visitor.chrome.execute_cdp_cmd("Browser.setDownloadBehavior", saving)
    visitor.click("download a report without the logs")
    visitor.waits(
        lambda: any('"node-down"' in file.read_text() for file in tmp_path.glob("*report*.txt")),
        "report",
    )
    mounted.start()


@in_soak
def test_ticked_disks_get_snapshots(visitor: Visitor, mounted: Mounted) -> None:
    sheepctl = mounted.cluster.sheepctl
    for name in "bcd":
        sheepctl("vdi", "create", f"many/{name}", "1G")
    visitor.open("/disks?in=many")
    visitor.sees("d.raw")
    visitor.chrome.find_element(By.CSS_SELECTOR, "[data-tick-all]").click()
    # As if d had been deleted a moment ago.
    visitor.chrome.execute_script(
        "const box = document.querySelector('tr:last-child [form]');"
        " box.value = 99999; box.form.submit()"
    )
    visitor.sees("no disk with id 99999")
    sheepctl("vdi", "delete", "many/d")
    sheepctl("vdi", "create", "many/a", "1G")
    visitor.sees("a.raw")  # The refresh neither loses ticks nor moves them to this disk.
    visitor.waits(lambda: "d.raw" not in visitor.text(), "deletion")
    visitor.inspect("ticked")
    visitor.click("Start")
    visitor.sees("ann took snapshots of many/b.raw, many/c.raw.")
    taken = sheepctl("snapshot", "list", "--names").stdout
    assert [f"many/{name}@" in taken for name in "abc"] == [False, True, True]


@in_soak
def test_a_disks_page_shows_for_which_drive_it_waited(visitor: Visitor, mounted: Mounted) -> None:
    node = mounted.cluster.nodes[2].pid
    with mounted.create("slow", "8M").open("r+b", buffering=0) as file:
        file.write(b"fast")
        os.fsync(file)
        os.kill(node, signal.SIGSTOP)
        try:
            file.write(b"slow")
            os.fsync(file)  # Waits until the node is voted out.
        finally:
            os.kill(node, signal.SIGCONT)
        visitor.open("/disks?q=slow")
        visitor.click("slow.raw")
        visitor.sees("Show that drive", 240)
    visitor.inspect("waited")
    visitor.click("Show that drive")
    visitor.sees("The drive of node 2")
