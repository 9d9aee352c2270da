"""sheepfs inside a program that uses protobuf itself."""

import subprocess
import sys

import pytest

OWN_PROTO = """
from google.protobuf import descriptor_pb2, descriptor_pool
own = descriptor_pb2.FileDescriptorProto(name="auth.proto", package="authpb")
own.message_type.add(name="User")
descriptor_pool.Default().Add(own)
"""
SHEEPFS = "from sheepfs.metadata.etcd_member import etcdrpc\n"
CHECK = """
from google.protobuf.internal import api_implementation
assert api_implementation.Type() != "python"
sent = etcdrpc.RangeRequest(key=b"k", sort_order=etcdrpc.RangeRequest.DESCEND)
assert sent.SerializeToString() == b"\\n\\x01k(\\x02"
"""


@pytest.mark.parametrize(
    "program", [OWN_PROTO + SHEEPFS, SHEEPFS + OWN_PROTO], ids=["after", "before"]
)
def test_any_import_order_works_and_protobuf_stays_fast(program):
    subprocess.run([sys.executable, "-W", "error", "-c", program + CHECK], check=True)
