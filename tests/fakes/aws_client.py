"""What boto3 does around its HTTP: it writes and signs requests, and reads answers."""

from __future__ import annotations

from io import BytesIO
from typing import Any, cast
from urllib.parse import urlsplit

from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest, create_request_object, prepare_request_dict
from botocore.credentials import Credentials
from botocore.exceptions import ClientError
from botocore.loaders import Loader
from botocore.model import ServiceModel
from botocore.parsers import create_parser
from botocore.serialize import create_serializer

from ebs.api import Api
from ebs.api_errors import Reply
from ebs.signature import Request

KEY, SECRET = "AKIATESTTESTTEST", "secretsecretsecret"
MODELS = {
    name: ServiceModel(Loader().load_service_model(name, "service-2"), name)
    for name in ("ec2", "sts", "ebs")
}


def serialized(service: str, action: str, parameters: dict[str, Any]) -> dict[str, Any]:
    """Return the form fields of a request, as botocore makes them."""
    model = MODELS[service]
    serializer = create_serializer(model.metadata["protocol"], include_validation=False)
    request = serializer.serialize_to_request(parameters, model.operation_model(action))
    return cast("dict[str, Any]", request["body"])


def read(service: str, action: str, reply: Reply) -> dict[str, Any]:
    """Return what botocore makes of an answer. Raises ClientError."""
    model = MODELS[service]
    operation = model.operation_model(action)
    shape = operation.output_shape
    # A block comes as a stream, and not as what can be parsed.
    is_stream = operation.has_streaming_output and reply.status < 300
    body = BytesIO(reply.body) if is_stream else reply.body
    response = {"body": body, "headers": reply.headers, "status_code": reply.status}
    parser = create_parser(model.metadata["protocol"])
    parsed = parser.parse(response, shape)
    if reply.status >= 300:
        if error := model.shape_for_error_code(parsed["Error"]["Code"]):
            parsed |= parser.parse(response, error)
        raise ClientError(parsed, action)
    del parsed["ResponseMetadata"]
    return cast("dict[str, Any]", parsed)


def signed(
    body: dict[str, Any] | bytes | str,
    service: str = "ec2",
    key: str = KEY,
    secret: str = SECRET,
    **headers: str,
) -> Request:
    """Return a request that was signed as boto3 signs."""
    request = AWSRequest("POST", "http://127.0.0.1:8773/", headers, body)
    request.headers["Content-Type"] = "application/x-www-form-urlencoded; charset=utf-8"
    SigV4Auth(Credentials(key, secret), service, "us-east-1").add_auth(request)
    return received(request)


def signed_by_path(
    action: str,
    parameters: dict[str, Any],
    key: str = KEY,
    secret: str = SECRET,
    url: str = "http://127.0.0.1:8773",
    **headers: str,
) -> Request:
    """Return a request to the EBS direct APIs, as boto3 signs it.

    Args:
        headers: that are sent instead of boto3's, with `_` for `-`.
    """
    operation = MODELS["ebs"].operation_model(action)
    serializer = create_serializer("rest-json", include_validation=False)
    asked = serializer.serialize_to_request(parameters, operation)
    prepare_request_dict(asked, url, {"payload_signing_enabled": not operation.unsigned_payload})
    request = create_request_object(asked)
    for name, text in headers.items():
        del request.headers[name.replace("_", "-")]
        request.headers[name.replace("_", "-")] = text
    SigV4Auth(Credentials(key, secret), "ebs", "us-east-1").add_auth(request)
    return received(request)


def received(request: AWSRequest) -> Request:
    """Return what a server gets of a request."""
    prepared, url = request.prepare(), urlsplit(request.prepare().url)
    sent = {"host": url.netloc, **prepared.headers}
    headers = [
        (name.lower(), value if isinstance(value, str) else value.decode())
        for name, value in sent.items()
    ]
    body = prepared.body or b""
    data = body.encode() if isinstance(body, str) else bytes(body)
    return Request(request.method, url.path, url.query, headers, data)


class AwsClient:
    """Calls an API without HTTP."""

    def __init__(self, api: Api, key: str = KEY, secret: str = SECRET) -> None:
        self._api = api
        self._key, self._secret = key, secret

    async def __call__(self, action: str, service: str = "ec2", **parameters: Any) -> Any:
        """Do an action; gives what boto3 would. Raises ClientError."""
        if service == "ebs":
            request = signed_by_path(action, parameters, self._key, self._secret)
        else:
            form = serialized(service, action, parameters)
            request = signed(form, service, self._key, self._secret)
        return read(service, action, await self._api.answer(request))

    async def refused(self, action: str, **parameters: Any) -> tuple[str, str]:
        """Do what must fail; gives code and message."""
        try:
            done = await self(action, **parameters)
        except ClientError as error:
            return error.response["Error"]["Code"], error.response["Error"]["Message"]
        raise AssertionError(f"{action} gave {done}")

    async def code(self, action: str, **parameters: Any) -> str:
        """Do what must fail; gives the error's code."""
        return (await self.refused(action, **parameters))[0]
