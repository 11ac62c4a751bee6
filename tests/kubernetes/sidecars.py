"""The calls that the CSI sidecar containers make. Their images would need a container registry."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc  # type: ignore[import-untyped, import-not-found]
from single_node import KUBELET_DIR

DRIVER = "fs3.firefly"
NODE_SOCKET = KUBELET_DIR / "plugins" / DRIVER / "csi.sock"


def field(number: int, value: bytes) -> bytes:
    """A short length-delimited protobuf field."""
    assert len(value) < 128
    return bytes([number << 3 | 2, len(value)]) + value


def register_driver() -> Any:
    """Announces the driver to the kubelet, as node-driver-registrar does, for as long as the result is kept."""
    info = field(1, b"CSIPlugin") + field(2, DRIVER.encode()) + field(3, bytes(NODE_SOCKET)) + field(4, b"1.0.0")
    methods = {
        "GetInfo": grpc.unary_unary_rpc_method_handler(lambda request, context: info),
        "NotifyRegistrationStatus": grpc.unary_unary_rpc_method_handler(lambda request, context: b""),
    }
    service = grpc.method_handlers_generic_handler("pluginregistration.Registration", methods)
    server = grpc.server(ThreadPoolExecutor(1), [service])
    server.add_insecure_port(f"unix:{KUBELET_DIR}/plugins_registry/{DRIVER}.sock")
    server.start()
    return server


def create_volume(socket: Path, name: str) -> None:
    """Calls CreateVolume, as csi-provisioner does for a ReadWriteMany claim."""
    multi_node_multi_writer = b"\x08\x05"
    capability = field(2, b"") + field(3, multi_node_multi_writer)
    # The default authority is the socket's path, which is not valid in HTTP/2.
    with grpc.insecure_channel(f"unix:{socket}", [("grpc.default_authority", "localhost")]) as channel:
        call = channel.unary_unary("/csi.v1.Controller/CreateVolume")
        call(field(1, name.encode()) + field(3, capability), timeout=60, wait_for_ready=True)
