"""The pages' templates and static files."""

from __future__ import annotations

import hashlib
import re
from importlib.resources import files
from typing import Any, NamedTuple

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape

from console.pages import address_of, host_of
from sheepfs.admin.base.text import moment, printable, time_of_day
from sheepfs.admin.health.history.charts import format_count, format_latency
from sheepfs.core.names import folder_of
from sheepfs.runtime.units import format_duration, format_size

MEDIA_TYPES = {"css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}


class File(NamedTuple):
    """A static file."""

    content: bytes
    media_type: str


def _with_commands(text: str) -> Markup:
    """Escape a message, and set the commands that it has in backticks as code."""
    return Markup(re.sub(r"`([^`]+)`", r"<code>\1</code>", str(escape(printable(text)))))


class Pictures:
    """Renders pages, entirely from memory."""

    def __init__(self) -> None:
        self._files = {
            file.name: File(file.read_bytes(), MEDIA_TYPES[file.name.rpartition(".")[2]])
            for file in (files("console") / "static").iterdir()
        }
        self._templates = Environment(
            loader=PackageLoader("console"),
            autoescape=True,
            undefined=StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
        )
        self._templates.filters.update(
            size=format_size,
            duration=format_duration,
            latency=format_latency,
            moment=moment,
            time_of_day=time_of_day,
            name=printable,
            advice=_with_commands,
            count=format_count,
            host=host_of,
            folder=folder_of,
            address=address_of,
        )
        self._templates.globals["static"] = self._url

    def file(self, name: str) -> File | None:
        """Return a file of the pages."""
        return self._files.get(name)

    def _url(self, name: str) -> str:
        """Return a static file's URL. It includes a content hash, so browsers may cache it."""
        digest = hashlib.sha256(self._files[name].content).hexdigest()[:12]
        return f"/static/{name}?{digest}"

    def draw(self, template: str, **seen: Any) -> str:
        """Return a page."""
        return self._templates.get_template(template).render(seen)
