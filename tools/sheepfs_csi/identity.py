"""Who the driver is: the Identity service, and the registration with kubelet."""

from __future__ import annotations

import logging
from pathlib import Path

from grpc import StatusCode

from sheepfs import __version__
from sheepfs.admin.base.mounts import check_mount
from sheepfs.core.errors import UsageError
from sheepfs.monitoring.logs import fields
from sheepfs_csi.messages import CONTROLLER_SERVICE, ONLINE_EXPANSION, Message, Reply
from sheepfs_csi.status import CallError

log = logging.getLogger(__name__)

DRIVER = "csi.sheepfs"
"""Every PersistentVolume names it, so it can never change."""


def require_mount(mountpoint: Path) -> None:
    """Raise CallError (FAILED_PRECONDITION) while the mount is stopped."""
    try:
        check_mount(mountpoint)
    except UsageError as error:
        raise CallError(StatusCode.FAILED_PRECONDITION, str(error)) from None


class Identity:
    """Each method is the call of that name."""

    def __init__(self, mountpoint: Path) -> None:
        self._mountpoint = mountpoint

    def get_plugin_info(self, request: Message) -> Reply:
        """Return the driver's name and version."""
        return {"name": DRIVER, "vendor_version": __version__}

    def get_plugin_capabilities(self, request: Message) -> Reply:
        """Declare a controller, and growth while in use."""
        controller, growth = {"type": CONTROLLER_SERVICE}, {"type": ONLINE_EXPANSION}
        return {"capabilities": [{"service": controller}, {"volume_expansion": growth}]}

    def probe(self, request: Message) -> Reply:
        """Say whether the mount is there."""
        require_mount(self._mountpoint)
        return {"ready": {"value": True}}


class Registration:
    """kubelet calls this when its socket appears, and whenever kubelet starts."""

    def __init__(self, endpoint: Path) -> None:
        self._endpoint = endpoint

    def get_info(self, request: Message) -> Reply:
        """Tell kubelet where the other services are."""
        where = {"name": DRIVER, "endpoint": str(self._endpoint)}
        return {"type": "CSIPlugin", **where, "supported_versions": ["1.0.0"]}

    def notify_registration_status(self, request: Message) -> Reply:
        """Log the outcome. After a failure kubelet tries again by itself."""
        if request.plugin_registered:
            log.info("kubelet has registered the driver", extra=fields(event="registered"))
        else:
            log.error("kubelet has not registered the driver: %s", request.error)
        return {}
