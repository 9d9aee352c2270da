"""An abbreviation that a release accepted keeps its meaning."""

import pytest

from sheepctl.commandline.parser import build_parser
from storaged.__main__ import build_parser as storaged_parser


@pytest.mark.parametrize(
    ("line", "field", "value"),
    [
        ("vdi create a 1G --co 2", "copies", 2),
        ("vdi create a 1G --co=2", "copies", 2),
        ("vdi create a 1G --col archive", "cold", "archive"),
        ("vdi create a 1G --e h:1", "etcd", "h:1"),
        ("vdi limit a --b 5M", "bandwidth", "5M"),
        ("identity renew --et h:1", "etcd", "h:1"),
        ("backup prune t --keep-w 4", "keep_weekly", 4),
        ("backup prune t --re mars", "region", "mars"),
        ("backup list t --a ID", "access_key", "ID"),
    ],
)
def test_older_options_of_sheepctl_keep_their_abbreviations(line, field, value):
    assert getattr(build_parser(line.split()).parse_args(line.split()), field) == value


def test_older_options_of_the_daemon_keep_theirs():
    found = storaged_parser().parse_args(["dir", "--c", "a", "--cl", "b", "--cla", "hdd"])
    assert (found.cluster, found.device_class) == ("b", "hdd")


def test_options_of_one_age_stay_ambiguous(capsys):
    with pytest.raises(SystemExit):
        build_parser(["vdi"]).parse_args(["vdi", "create", "a", "1G", "--c", "2"])
    assert "ambiguous" in capsys.readouterr().err
