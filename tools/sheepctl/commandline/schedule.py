"""The command line of `sheepctl schedule`."""

from __future__ import annotations

from sheepctl.commandline.command import Area

AREA = Area("schedule", "schedules")
