"""Authenticates and dispatches API requests, independent of the transport.

Always holds:
- Every response has a body in the protocol of the addressed service. Without one, clients retry and
  then show a parser error.
- A bug ends one request, not the service.
"""

from __future__ import annotations

import logging
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple

import trio

from ebs import restjson
from ebs.access_keys import KeyRing
from ebs.actions import DIRECT, EC2, STS, prepare
from ebs.api_errors import ApiError, Reply, from_sheepfs, refusal
from ebs.model import Model, load
from ebs.query import parse_form, serialize, serialize_sts
from ebs.resources import Call, Service
from ebs.signature import Claim, Request, claim_of, verify
from sheepfs.admin.base import audit
from sheepfs.core.errors import SheepError
from sheepfs.monitoring.exposition import family, labels
from sheepfs.monitoring.logs import fields
from sheepfs.runtime.tasks import first_error

log = logging.getLogger(__name__)

_TABLES = {"ec2": EC2, "sts": STS, "ebs": DIRECT}
_RESOURCES = ("VolumeId", "SnapshotId", "Resources", "SourceSnapshotIds")


@cache
def _models() -> Mapping[str, Model]:
    return {service: load(service, table) for service, table in _TABLES.items()}


def _service_at(request: Request) -> str:
    """Guess the service from the path, to format errors when there is no signature to name it."""
    return "ebs" if request.path.startswith("/snapshots") else "ec2"


class _Asked(NamedTuple):
    """What a request asks for, in the protocol of its service.

    Attributes:
        parameters: reads them. Raises ApiError.
        reply: builds the response from a result.
    """

    action: str
    parameters: Callable[[], dict[str, Any]]
    reply: Callable[[Mapping[str, Any]], Reply]


def _asked_by_form(service: str, request: Request, request_id: str) -> _Asked:
    """Read a request to EC2 or STS. Raises ApiError."""
    if request.path != "/" or request.method not in ("GET", "POST"):
        raise ApiError("InvalidAction", f"There is nothing at {request.path[:200]}")
    form = request.query if request.method == "GET" else request.body.decode("latin-1")
    fields = {k: v for k, v in parse_form(form).items() if not k.startswith("X-Amz-")}
    model, name = _models()[service], fields.get("Action", "")
    write = serialize_sts if service == "sts" else serialize

    def reply(result: Mapping[str, Any]) -> Reply:
        shape = model.operations[name].output
        return Reply(200, write(name, result, shape, model.namespace, request_id))

    return _Asked(name, lambda: prepare(_TABLES[service], model, fields), reply)


def _asked_by_path(request: Request) -> _Asked:
    """Read a request to the EBS direct APIs. Raises ApiError."""
    name, labels = restjson.find(_models()["ebs"], request)
    operation = _models()["ebs"].operations[name]
    return _Asked(
        name,
        lambda: restjson.parse(operation, labels, request),
        lambda result: restjson.serialize(result, operation),
    )


class Api:
    """Answers requests.

    Args:
        clock: returns the time in seconds since 1970.
    """

    def __init__(
        self, service: Service, keys: KeyRing, clock: Callable[[], float] = time.time
    ) -> None:
        self._service = service
        self._keys = keys
        self._clock = clock
        _models()  # Now, and not while the first request waits.
        self._requests: Counter[tuple[str, str]] = Counter()
        self._seconds: defaultdict[tuple[str, str], float] = defaultdict(float)

    async def answer(self, request: Request) -> Reply:
        """Authenticate a request, run its action and return the response."""
        request_id, started = str(uuid.uuid4()), trio.current_time()
        service, action, code = _service_at(request), "", "ok"
        try:
            claim = claim_of(request)
            service = claim.service
            verify(request, claim, self._secret_of, self._clock())
            if service == "ebs":
                asked = _asked_by_path(request)
            else:
                asked = _asked_by_form(service, request, request_id)
            action = asked.action
            return asked.reply(await self._do(claim, asked, request_id))
        except Exception as raised:
            error = self._as_api_error(raised, request_id)
            code = error.code
            return refusal(error, service, request_id)
        finally:
            known = action if action in _TABLES.get(service, ()) else "other"
            self._requests[known, code] += 1
            self._seconds[known, code] += trio.current_time() - started

    def check_sender(self, request: Request) -> None:
        """Authenticate a block upload before its body is read. Raises ApiError."""
        verify(request, claim_of(request), self._secret_of, self._clock())

    def refuse(self, error: ApiError, request: Request) -> Reply:
        """Return the response to a request that is refused unread."""
        self._requests["other", error.code] += 1
        return refusal(error, _service_at(request), str(uuid.uuid4()))

    def _secret_of(self, key: str) -> str | None:
        found = self._keys.find(key)
        return None if found is None else found.secret

    async def _do(self, claim: Claim, asked: _Asked, request_id: str) -> Mapping[str, Any]:
        call = Call(asked.action, claim.key, asked.parameters())
        key, action = self._keys.find(claim.key), _TABLES[claim.service][asked.action]
        if action.writes and (key is None or key.is_read_only):
            raise ApiError(
                "UnauthorizedOperation",
                f"You are not authorized to perform this operation: the key {claim.key} may only"
                " read",
            )
        with audit.acting_for(f"key {(key and key.name) or claim.key}"):
            result = await action.handler(self._service, call)
        if not action.writes:
            call.checked()
        elif action.is_logged:
            _log_change(call, key.name if key else "", result, request_id)
        return result

    def _as_api_error(self, raised: Exception, request_id: str) -> ApiError:
        """Convert an exception to the error that the client sees; log unexpected ones."""
        error = first_error(raised)
        if isinstance(error, ApiError):
            return error
        if isinstance(error, SheepError):
            log.warning("request %s: %s", request_id, error)
            return from_sheepfs(error)
        log.error("request %s failed", request_id, exc_info=raised)
        return ApiError("InternalError", f"This is a bug: see the log for {request_id}")

    def metrics(self) -> Iterator[str]:
        """Return the metrics in pieces."""
        for name, about, figures in (
            ("sheepfs_ebs_requests_total", "Requests by action and outcome.", self._requests),
            ("sheepfs_ebs_seconds_total", "Time that they took.", self._seconds),
        ):
            rows = [(labels(action=a, code=c), value) for (a, c), value in figures.items()]
            yield from family(name, "counter", about, rows)


def _log_change(call: Call, name: str, result: Mapping[str, Any], request_id: str) -> None:
    found = [part.get(key) for part in (result, call.parameters) for key in _RESOURCES]
    resource = next((each for each in found if each), "")
    # Preformatted, because the log rate-limits lines that share a format string.
    log.info(
        f"{call.action} of {resource or 'nothing named'} by {name}",
        extra=fields(event="ebs", action=call.action, key=name, request=request_id),
    )
