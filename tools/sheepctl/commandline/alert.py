"""The command line of `sheepctl alert`."""

from __future__ import annotations

from sheepctl.commandline.command import Area

AREA = Area("alert", "alerts")
