"""A backup target in a bucket, at Amazon or on any server that speaks S3.

Always holds, beside what `store.py` promises:
- Requests go only to the endpoint. Credentials come from the caller, the environment or the AWS
  files, never from a metadata service: on a host of VMs, a guest may be the one that answers.
- Every request is safe to repeat, and only this module repeats it: botocore's retries cannot be
  interrupted, and do not cover a body that ends early.
"""

from __future__ import annotations

import base64
import codecs
import gzip
import hashlib
import json
import os
import random
import re
import ssl
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any, TypeVar

import botocore.session
import outcome
from botocore import configloader, credentials, exceptions
from botocore.config import Config
from botocore.configprovider import ConfiguredEndpointProvider
from botocore.loaders import JSONFileLoader
from botocore.parsers import ResponseParserError
from urllib3.exceptions import HTTPError

from sheepfs.admin.backup.targets.s3_errors import refusal, tls_failure
from sheepfs.admin.backup.targets.store import (
    Bucket,
    DeniedError,
    Listed,
    Lock,
    LockRule,
    S3Access,
    Version,
    Versions,
)
from sheepfs.core.errors import ClosedError, SheepError, UnreachableError, UsageError
from sheepfs.runtime import syscalls

_Result = TypeVar("_Result")
CONNECTIONS = 16
RETRY_S = 60.0
TIMEOUT_S = 30.0
"""For silence on a connection, not for a whole request: a slow line takes as long as it needs."""
_FIRST_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 5.0
_DELETE_BATCH = 250
"""S3 takes 1,000, but a server on hard disks may not answer that many within the timeout."""
_ASK_FIRST_BYTES = 1 << 20
_NOT_LOCKED = ("NoSuchObjectLockConfiguration", "ObjectLockConfigurationNotFoundError")
_ARCHIVE_CLASSES = ("GLACIER", "DEEP_ARCHIVE")
"""Not GLACIER_IR, whose objects can be read at once."""
_URL = re.compile(r"s3://([\w.-]{1,255})(?:/(.*))?", re.ASCII)
_ENDPOINT = re.compile(r"https?://[^/@?#\s]+(/[^@?#\s]*)?")


def resolve_access(access: S3Access) -> S3Access:
    """Fill the empty fields from this process's AWS variables and files, for other hosts to use.

    Raises:
        DeniedError: there are no credentials.
        UsageError: they are temporary, or a setting is invalid.
    """
    with _settings_checked():
        access, token = _resolve(_new_session(), access)
    if token:
        raise UsageError(
            "the S3 credentials are temporary (they have a session token), so backups would fail"
            " once they expire: give a permanent access key"
        )
    return access


def _new_session() -> Any:
    """Return a botocore session. It reads copies of AWS files that begin with a byte order mark.

    Editors on Windows write that mark, and botocore cannot parse it.
    """
    session = botocore.session.Session()
    for setting in ("config_file", "credentials_file"):
        try:
            path = Path(os.path.expandvars(session.get_config_variable(setting))).expanduser()
            data = path.read_bytes() if path.is_file() else b""
        except (OSError, RuntimeError):  # botocore also skips a file that it cannot open.
            continue
        if data.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            text = data.decode("utf-8-sig" if data.startswith(codecs.BOM_UTF8) else "utf-16")
            copy = _memory_file(session, text)
            try:
                configloader.raw_config_parse(copy)
            except exceptions.ConfigParseError:  # Name the user's file, not the copy.
                raise exceptions.ConfigParseError(path=path) from None
            session.set_config_variable(setting, copy)
    return session


def _memory_file(owner: object, text: str) -> str:
    """Return the path of a file with `text`, which exists for as long as `owner` does.

    botocore takes only paths. A file in memory leaves nothing behind if the process is killed.
    """
    descriptor = syscalls.memfd_create("s3-settings")
    weakref.finalize(owner, os.close, descriptor)
    os.write(descriptor, text.encode())
    return f"/proc/self/fd/{descriptor}"


@contextmanager
def _settings_checked() -> Iterator[None]:
    try:
        yield
    except (exceptions.BotoCoreError, OSError, ValueError) as error:
        raise UsageError(f"invalid S3 settings: {error}") from None


def _resolve(session: Any, access: S3Access) -> tuple[S3Access, str | None]:
    """Return the completed settings, and the session token if there is one."""
    endpoint, ca = access.endpoint, access.ca
    if not endpoint and not session.get_config_variable("ignore_configured_endpoint_urls"):
        configs = session.full_config, session.get_scoped_config()
        endpoint = ConfiguredEndpointProvider(*configs, "s3").provide() or ""
    if endpoint and not _ENDPOINT.fullmatch(endpoint):
        raise UsageError("an S3 endpoint is https://HOST[:PORT] or http://..., without credentials")
    region = access.region or os.environ.get("AWS_REGION") or session.get_config_variable("region")
    bundle = session.get_config_variable("ca_bundle")
    if bundle and not ca and not endpoint.startswith("http:"):
        ca = Path(bundle).expanduser().read_text()
    if ca:
        # Comments between the certificates need not be ASCII, but `cadata` must.
        ca = ca.encode("ascii", "ignore").decode()
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=ca)
        except ssl.SSLError:
            raise UsageError("the S3 endpoint's CA file holds no certificate in PEM") from None
    key, secret, token = access.access_key, access.secret_key, None
    if not key and not secret:
        key, secret, token = _find_credentials(session)
    if not key or not secret:
        raise UsageError("S3 credentials are an access key and a secret key: one is missing")
    if not re.fullmatch(r"[!-~]+", key):
        raise UsageError("the S3 access key has a space, a line break or a non-ASCII character")
    return S3Access(endpoint, region or "", key, secret, ca), token


def _find_credentials(session: Any) -> tuple[str, str, str | None]:
    # Not botocore's chain less some providers: a profile's role can name a metadata service, too.
    setting = session.get_config_variable
    profile = setting("profile") or "default"
    providers = [
        credentials.EnvProvider(),
        credentials.SharedCredentialProvider(setting("credentials_file"), profile),
        credentials.ConfigProvider(setting("config_file"), profile),
    ]
    if (found := credentials.CredentialResolver(providers).load_credentials()) is None:
        raise DeniedError(
            "no S3 credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or put the keys"
            " in ~/.aws/credentials (roles and metadata services are not used)"
        )
    return found.access_key, found.secret_key, found.token


def _protect_body(request: Any, **_: Any) -> None:
    """Sign a body's MD5: the one checksum that all servers take, and that Object Lock demands."""
    body = request.data if isinstance(request.data, bytes) else request.data.getvalue()
    # botocore adds a CRC to DeleteObjects, which many servers refuse.
    for header in ("Content-MD5", "x-amz-checksum-crc32", "x-amz-sdk-checksum-algorithm"):
        del request.headers[header]
    digest = hashlib.md5(body, usedforsecurity=False).digest()
    request.headers["Content-MD5"] = base64.b64encode(digest).decode()
    # Asking costs a round trip. But a server that refuses a large body unasked resets the
    # connection, and its reason is lost.
    if len(body) < _ASK_FIRST_BYTES:
        del request.headers["Expect"]


def _check_refusal_is_whole(response_dict: dict[str, Any], **_: Any) -> None:
    """Have a download repeated if its refusal was cut short, which botocore does not notice.

    Without its body, "no such object" looks like the 404 of a proxy that has lost its server.
    """
    announced = response_dict["headers"].get("content-length", "")
    is_refusal = response_dict["status_code"] >= 300
    if is_refusal and announced.isdecimal() and len(response_dict["body"]) < int(announced):
        raise UnreachableError("the reply is cut short")


class _ModelFiles(JSONFileLoader):  # type: ignore[misc]
    """Loads botocore's models as plain dicts without help texts, which halves their memory."""

    def load_file(self, file_path: str) -> Any:
        def without_help(entry: dict[str, Any]) -> dict[str, Any]:
            if isinstance(entry.get("documentation"), str):
                entry["documentation"] = ""
            return entry

        for suffix, unpack in ((".json", bytes), (".json.gz", gzip.decompress)):
            if (path := Path(file_path + suffix)).is_file():
                return json.loads(unpack(path.read_bytes()), object_hook=without_help)
        return super().load_file(file_path)


class S3Store(Bucket):
    """The `Store` at `s3://BUCKET[/PREFIX]`. Making one sends nothing.

    Args:
        retry_s: for how long after its first failure a request is repeated.
        timeout_s: how long a connection may be silent.

    Raises:
        DeniedError: there are no credentials.
        UsageError: the URL or a setting is invalid.
    """

    def __init__(
        self, url: str, access: S3Access, *, retry_s: float = RETRY_S, timeout_s: float = TIMEOUT_S
    ) -> None:
        match = _URL.fullmatch(url)
        prefix = (match[2] or "").removesuffix("/") if match else ""
        if not match or (prefix and {"", ".", ".."} & set(prefix.split("/"))):
            # Without the URL, in which someone may have put credentials.
            raise UsageError("an S3 target is s3://BUCKET or s3://BUCKET/PREFIX")
        self.url = url
        self._bucket, self._prefix = match[1], prefix and f"{prefix}/"
        self._retry_s = retry_s
        self.archived: set[str] = set()
        self._deletes_batches = True
        self._closed = threading.Event()
        self._waiting: set[SimpleQueue[outcome.Outcome[Any]]] = set()
        with _settings_checked():
            self._client = self._make_client(access, timeout_s)

    def _make_client(self, access: S3Access, timeout_s: float) -> Any:
        session = _new_session()
        session.get_component("data_loader").file_loader = _ModelFiles()
        access, token = _resolve(session, access)
        self._secrets = [text for text in (access.secret_key, access.access_key, token) if text]
        # botocore's parser of times would take half of a listing's processor time.
        session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=str)
        config = Config(
            max_pool_connections=CONNECTIONS,
            connect_timeout=timeout_s,
            read_timeout=timeout_s,
            retries={"mode": "standard", "total_max_attempts": 1},
            # The mode "auto" would ask the metadata service for the region.
            defaults_mode="legacy",
            signature_version="s3v4",
            parameter_validation=False,
            request_checksum_calculation="when_required",
            response_checksum_validation="when_required",
            s3={
                "addressing_style": "path" if access.endpoint else "auto",
                "payload_signing_enabled": False,
            },
        )
        client = session.create_client(
            "s3",
            region_name=access.region or "us-east-1",
            endpoint_url=access.endpoint or None,
            verify=self._ca_file(access.ca),
            aws_access_key_id=access.access_key,
            aws_secret_access_key=access.secret_key,
            aws_session_token=token,
            config=config,
        )
        for operation in ("PutObject", "DeleteObjects", "PutObjectRetention"):
            client.meta.events.register(f"before-sign.s3.{operation}", _protect_body)
        client.meta.events.register("before-parse.s3.GetObject", _check_refusal_is_whole)
        return client

    def _ca_file(self, ca: str) -> str | bool:
        if not ca:
            # The host's, to which its operator adds, rather than the copy that botocore brings.
            return ssl.get_default_verify_paths().cafile or True
        return _memory_file(self, ca)

    def put(self, name: str, data: bytes) -> None:
        """Write an object."""
        key, body = self._prefix + name, bytes(data)
        request = partial(self._client.put_object, Bucket=self._bucket, Key=key, Body=body)
        self._retry(f"write {name}", request)

    def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        """Read an object, or a range of it; the result is short only where the object ends."""
        return self._retry(f"read {name}", partial(self._get, name, offset, length))

    def _get(self, name: str, offset: int, length: int | None, version: str = "") -> bytes:
        wanted = self._address(name, version)
        if offset or length is not None:
            # HTTP has no empty range.
            last = "" if length is None else offset + max(length, 1) - 1
            wanted["Range"] = f"bytes={offset}-{last}"
        try:
            reply = self._client.get_object(**wanted)
        except exceptions.ClientError as error:
            if _status(error) == 416:
                return b""
            raise
        data: bytes = reply["Body"].read()
        # Without the header, the server has ignored the range and sent the whole object.
        start = 0
        if sent := re.fullmatch(r"bytes (\d+)-\d+/(\d+)", reply.get("ContentRange", "")):
            start, size = int(sent[1]), int(sent[2])
            end = size if length is None else min(size, offset + length)
            if start > offset or start + len(data) < end:
                raise UnreachableError("the server sent another range than the one requested")
        return data[offset - start : None if length is None else offset - start + length]

    def _address(self, name: str, version: str) -> dict[str, str]:
        address = {"Bucket": self._bucket, "Key": self._prefix + name}
        return address | {"VersionId": version} if version else address

    def list(self, folder: str) -> Iterator[Listed]:
        """Yield all objects below a folder (empty, or with a final `/`), ordered by name."""
        found: dict[str, Listed] = {}
        wanted = {"Bucket": self._bucket, "Prefix": self._prefix + folder}
        while True:
            page = self._retry(f"list {folder or 'objects'}", partial(self._list_page, wanted))
            found |= {each.name: each for each in self._entries(page)}
            if not page["IsTruncated"]:
                break
            wanted["ContinuationToken"] = page["NextContinuationToken"]
        # Servers that keep real directories list `a/b` before `a.b`.
        yield from sorted(found.values())

    def list_few(self, folder: str) -> Sequence[Listed] | None:
        """Return the objects below a folder; None if that takes more than one request."""
        wanted = {"Bucket": self._bucket, "Prefix": self._prefix + folder}
        page = self._retry(f"list {folder}", partial(self._list_page, wanted))
        return None if page["IsTruncated"] else sorted(self._entries(page))

    def _entries(self, page: dict[str, Any]) -> Iterator[Listed]:
        for entry in page.get("Contents", ()):
            # Consoles and some servers make empty objects that stand for folders.
            if not entry["Key"].endswith("/"):
                name = entry["Key"].removeprefix(self._prefix)
                if entry.get("StorageClass") in _ARCHIVE_CLASSES:
                    self.archived.add(name)
                yield Listed(name, entry["Size"], _seconds(entry["LastModified"]))

    def _list_page(self, wanted: dict[str, str]) -> dict[str, Any]:
        page: dict[str, Any] = self._client.list_objects_v2(**wanted)
        # To take a part for the whole would have prune delete what the rest refers to.
        if "IsTruncated" not in page:
            raise SheepError("the reply is no S3 listing: check the endpoint")
        stuck = (None, "", wanted.get("ContinuationToken"))
        if page["IsTruncated"] and page.get("NextContinuationToken") in stuck:
            raise SheepError("the server cannot continue a listing: it must support ListObjectsV2")
        return page

    def delete(self, names: Sequence[str]) -> None:
        """Delete any number of objects; those that are missing are skipped."""
        for start in range(0, len(names), _DELETE_BATCH):
            keys = [self._prefix + name for name in names[start : start + _DELETE_BATCH]]
            if self._deletes_batches:
                self._retry("delete objects", partial(self._delete_batch, keys))
            if not self._deletes_batches:
                for key in keys:
                    self._retry("delete objects", partial(self._delete_one, key))

    def _delete_batch(self, keys: Sequence[str]) -> None:
        batch = {"Objects": [{"Key": key} for key in keys]}
        try:
            reply = self._client.delete_objects(Bucket=self._bucket, Delete=batch)
        except exceptions.ClientError as error:
            if _status(error) not in (405, 501) and _code(error) != "NotImplemented":
                raise
            self._deletes_batches = False
            return
        if any(each.get("DeleteMarker") for each in reply.get("Deleted", ())):
            self.keeps_deleted = True
        # The status is 200 even if no object was deleted.
        for failure in reply.get("Errors", ()):
            if failure.get("Code") != "NoSuchKey":
                raise exceptions.ClientError({"Error": failure}, "DeleteObjects")

    def _delete_one(self, key: str) -> None:
        try:
            if self._client.delete_object(Bucket=self._bucket, Key=key).get("DeleteMarker"):
                self.keeps_deleted = True
        except exceptions.ClientError as error:
            if _code(error) != "NoSuchKey":
                raise

    def versions(self) -> Versions | None:
        """Return all versions; None if it keeps none, or does not show them to this user."""
        if not self._ask("read the versioning", self._client.get_bucket_versioning).get("Status"):
            return None
        found: Versions = {}
        latest: dict[str, str] = {}
        after: dict[str, str] = {}
        while True:
            request = partial(self._client.list_object_versions, Prefix=self._prefix, **after)
            page = self._ask("list versions", request)
            if not page and not after:
                return None
            for kind in ("Versions", "DeleteMarkers"):
                for entry in page.get(kind, ()):
                    name = entry["Key"].removeprefix(self._prefix)
                    facts = entry.get("Size", 0), _seconds(entry["LastModified"])
                    version = Version(entry["VersionId"], *facts, kind == "DeleteMarkers")
                    found.setdefault(name, []).append(version)
                    if entry["IsLatest"]:
                        latest[name] = version.id
            if page.get("IsTruncated") is False:
                break
            marks = {key: page.get(f"Next{key}", "") for key in ("KeyMarker", "VersionIdMarker")}
            before, after = after, {key: text for key, text in marks.items() if text}
            if after in ({}, before):
                raise SheepError(f"the listing of the versions in {self.url} is incomplete")
        for name, history in found.items():
            # They came newest first, but the deletions apart; and times may be whole seconds.
            history.reverse()
            history.sort(key=lambda each: (each.id == latest.get(name), each.modified))
        return found

    def get_version(
        self, name: str, version: str, offset: int = 0, length: int | None = None
    ) -> bytes:
        """Read a version, or a range of it."""
        request = partial(self._get, name, offset, length, version)
        return self._retry(f"read a version of {name}", request)

    def lock_rule(self) -> LockRule | None:
        """Return the default retention; None if it has none, or does not show it to this user."""
        reply = self._ask("read the lock settings", self._client.get_object_lock_configuration)
        rule = reply.get("ObjectLockConfiguration", {}).get("Rule", {}).get("DefaultRetention", {})
        days = rule.get("Days") or 366 * rule.get("Years", 0)
        return LockRule(rule["Mode"], days * 86400) if days else None

    def lock_of(self, name: str, version: str) -> Lock:
        """Return a version's lock, which may have ended."""

        def request() -> Lock:
            try:
                held = self._client.get_object_retention(**self._address(name, version))
            except exceptions.ClientError as error:
                if _code(error) not in _NOT_LOCKED:
                    raise
                return Lock()
            until = held.get("Retention", {}).get("RetainUntilDate")
            return Lock(held["Retention"]["Mode"], _seconds(until)) if until else Lock()

        return self._retry(f"read the lock of {name}", request)

    def lock(self, name: str, version: str, lock: Lock) -> None:
        """Set or extend a version's lock."""
        wanted = {"Mode": lock.mode, "RetainUntilDate": datetime.fromtimestamp(lock.until, UTC)}
        request = partial(self._client.put_object_retention, **self._address(name, version))
        self._retry(f"lock {name}", partial(request, Retention=wanted))

    def _ask(self, action: str, operation: Callable[..., dict[str, Any]]) -> dict[str, Any]:
        """Ask about the bucket. The answer is empty if the feature, or the right, is lacking."""

        def request() -> dict[str, Any]:
            try:
                return operation(Bucket=self._bucket)
            except exceptions.ClientError as error:
                if _explain(error)[0] is UnreachableError:
                    raise
                return {}

        return self._retry(action, request)

    def close(self) -> None:
        """Release the connections. Calls in other threads raise ClosedError at once."""
        self._closed.set()
        for waiting in self._waiting.copy():
            waiting.put(outcome.Error(ClosedError("the target was closed")))
        self._client.close()

    def _retry(self, action: str, request: Callable[[], _Result]) -> _Result:
        """Make a request until it succeeds, fails for good, or has failed for too long."""
        deadline, pause_s = None, _FIRST_PAUSE_S
        while True:
            try:
                return self._attempt(request)
            except (
                exceptions.BotoCoreError,
                exceptions.ClientError,
                HTTPError,
                ResponseParserError,
                SheepError,
            ) as error:
                kind, reason = _explain(error)
            deadline = deadline or time.monotonic() + self._retry_s
            left_s = deadline - time.monotonic()
            if kind is not UnreachableError or left_s <= 0:
                for secret in self._secrets:
                    reason = re.sub(rf"(?<![^\W_]){re.escape(secret)}(?![^\W_])", "***", reason)
                # Outside the handler, so that no traceback shows the reply, which quotes the key.
                raise kind(f"cannot {action} in {self.url}: {reason}")
            self._closed.wait(min(left_s, pause_s * random.uniform(0.5, 1)))
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    def _attempt(self, request: Callable[[], _Result]) -> _Result:
        """Make a request in a thread of its own, which `close` abandons.

        Nothing interrupts a name lookup, or a socket inside botocore.
        """
        done: SimpleQueue[outcome.Outcome[_Result]] = SimpleQueue()
        self._waiting.add(done)
        try:
            if self._closed.is_set():
                raise ClosedError("the target was closed")
            threading.Thread(target=lambda: done.put(outcome.capture(request)), daemon=True).start()
            return done.get().unwrap()
        finally:
            self._waiting.discard(done)


def _seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def _status(error: Any) -> int:
    return int(error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0))


def _code(error: Any) -> str:
    return str(error.response.get("Error", {}).get("Code") or "")


def _explain(error: Any) -> tuple[type[SheepError], str]:
    """Return the class and the reason to report; UnreachableError if a retry may help."""
    if isinstance(error, SheepError):
        return type(error), str(error)
    if isinstance(error, exceptions.ClientError):
        details = error.response.get("Error", {})
        headers = error.response.get("ResponseMetadata", {}).get("HTTPHeaders", {})
        region = details.get("Region") or headers.get("x-amz-bucket-region", "")
        return refusal(_status(error), _code(error), details.get("Message") or "", region)
    if isinstance(error, exceptions.SSLError):
        return tls_failure(str(error.kwargs["error"]))
    if isinstance(error, exceptions.ConnectionError):
        cause = getattr(error.kwargs.get("error"), "__cause__", None)
        return UnreachableError, f"{error} ({cause})" if cause else str(error)
    if isinstance(error, exceptions.HTTPClientError | exceptions.IncompleteReadError):
        return UnreachableError, str(error)
    if isinstance(error, HTTPError):
        # While it reads the body of a download's reply, botocore lets some of urllib3's through.
        return UnreachableError, f"the reply broke off ({error})"
    if isinstance(error, ResponseParserError):
        return UnreachableError, "the reply is cut short, or not from an S3 server"
    return UsageError, str(error)
