"""Addresses and numbers on the command lines of all programs."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sheepfs.core.addresses import etcd_addresses, socket_address
from sheepfs.core.errors import UsageError
from sheepfs.metadata.store import parse_endpoints
from sheepfs.mount.__main__ import parse as parse_mount
from sheepfs.runtime import service
from storaged.__main__ import build_parser as daemon_parser


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("a:1,https://b:2,[::1]:3", "a:1,https://b:2,[::1]:3"),
        ("http://10.0.0.1:2379/", "10.0.0.1:2379"),
        ("HTTPS://etcd.example/", "https://etcd.example:2379"),
        (" a:1 , http://b c:3,\r\n", "a:1,b:2379,c:3"),
        ("a: 1", "a:1"),
        ("dns:///a:1,ipv4:10.0.0.1:2,ipv6:[::1]:3,ipv4:4", "a:1,10.0.0.1:2,[::1]:3,ipv4:4"),
        ("[fd00::1]", "[fd00::1]:2379"),
        ("fd00::1", "[fd00::1]:2379"),
        ("::1", "[::1]:2379"),
        ("fd00::1:2379", "fd00::1:2379"),
        ("[fe80::1%eth0]:1", "[fe80::1%eth0]:1"),
    ],
)
def test_an_etcd_address_is_read_as_it_was_pasted(typed, meant):
    assert etcd_addresses(typed) == meant


@pytest.mark.parametrize(
    "typed",
    [" ", "2379", ":1", "a:", "a:b", "a:65536", "a:" + "9" * 5000, "ftp://a:1", "a:1/v3", "a:1 #"],
)
def test_what_is_no_etcd_address_is_refused(typed):
    with pytest.raises(UsageError, match=r"^etcd address .{2,62}: use HOST:PORT"):
        etcd_addresses(typed)


PARTS = ["http://", "https://", "a", "1", ":", "::", "[", "]", ",", " ", "/", ".", "\u0663"]


@settings(derandomize=True, max_examples=500, deadline=None)
@given(st.lists(st.sampled_from(PARTS), max_size=7).map("".join))
def test_an_address_is_refused_or_understood_by_the_client(typed):
    try:
        addresses = etcd_addresses(typed)
    except UsageError:
        return
    assert etcd_addresses(addresses) == addresses
    assert len(parse_endpoints(addresses)) == addresses.count(",") + 1


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("9100", ":9100"),
        (":0", ":0"),
        ("[::]:1", "[::]:1"),
        (":::1", ":::1"),
        ("http://a:1/", "a:1"),
    ],
)
def test_an_address_to_listen_at(typed, meant):
    assert socket_address(typed, "address") == meant


def test_the_flag_the_environment_and_the_file_take_the_same_forms(tmp_path, monkeypatch):
    file = tmp_path / "sheepfs"
    file.write_bytes(b'\xef\xbb\xbfSHEEPFS_ETCD = "http://a/, b:1"\r\nSHEEPFS_CLUSTER=prod\r\n')
    monkeypatch.setattr(service, "SETTINGS_FILE", str(file))
    monkeypatch.setenv("SHEEPFS_ETCD", "http://c/ ")
    assert service.find_cluster("http://d", None)[0] == "d:2379"
    assert service.find_cluster(None, None)[0] == "c:2379"
    monkeypatch.delenv("SHEEPFS_ETCD")
    assert service.find_cluster(None, None) == ("a:2379,b:1", "prod")


def test_the_mount_reads_units_and_an_address_without_a_port():
    found = parse_mount(["10.0.0.1", "/mnt", "--wait", "10m", "-o", "metrics=http://[::1]:9/"])
    assert (found.etcd, found.wait_s, found.metrics) == ("10.0.0.1:2379", 600, "[::1]:9")


@pytest.mark.parametrize(("typed", "gib"), [("100", 100), ("0.5", 0.5), ("4T", 4096), ("1GiB", 1)])
def test_a_weight_is_in_gib_unless_it_has_a_unit(typed, gib):
    assert daemon_parser().parse_args(["data", "--weight", typed]).weight == gib


def parse_daemon(line):
    return daemon_parser().parse_args(line)


@pytest.mark.parametrize(
    ("parse", "option", "value"),
    [
        (parse_daemon, "--weight", "nan"),
        (parse_daemon, "--weight", "5000P"),
        (parse_daemon, "--pgs", "9" * 5000),
        (parse_daemon, "--listen", "a:70000"),
        (parse_daemon, "--advertise", "10.0.0.1"),
        (parse_daemon, "--advertise", "7000"),
        (parse_daemon, "--zone", "rack1\r"),
        (parse_daemon, "--metrics", "https://a:1"),
        (parse_mount, "--wait", "inf"),
        (parse_mount, "-o", "create_mask=999"),
        (parse_mount, "-o", "sigterm=yes"),
    ],
)
def test_a_bad_value_is_refused_before_anything_starts(parse, option, value, capsys):
    with pytest.raises(SystemExit) as ended:
        parse(["dir", option, value])
    assert ended.value.code == 2
    assert len(capsys.readouterr().err.splitlines()[-1]) < 160
