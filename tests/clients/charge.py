"""Calls the server of tests/integrations/ecosystem/grpc/preset.rs with grpcio and its own retry policy."""

import json
import sys

import grpc

POLICY = {
    "maxAttempts": 5,
    "initialBackoff": "0.1s",
    "maxBackoff": "1s",
    "backoffMultiplier": 2,
    "retryableStatusCodes": ["UNAVAILABLE"],
}
CONFIG = json.dumps({"methodConfig": [{"name": [{}], "retryPolicy": POLICY}]})
OPTIONS = [("grpc.service_config", CONFIG), ("grpc.enable_http_proxy", 0)]


def charge(channel, key, text, *metadata):
    """Returns the reply and whether it is a replay, or the code of the error."""
    # Each message has one short string, as field 1.
    method = channel.unary_unary(
        "/payments.v1.Payments/Charge",
        request_serializer=lambda text: bytes([0x0A, len(text)]) + text.encode(),
        response_deserializer=lambda message: message[2:].decode(),
    )
    metadata = [("idempotency-key", key), *metadata]
    try:
        reply, call = method.with_call(text, metadata=metadata, timeout=120)
    except grpc.RpcError as error:
        return error.code()
    return reply, "idempotent-replayed" in dict(call.initial_metadata())


def expect(found, expected):
    if found != expected:
        sys.exit(f"expected {expected}, found {found}")


with grpc.insecure_channel(sys.argv[1], OPTIONS) as channel:
    # Another client's call with this key is still running.
    expect(charge(channel, "k", "7 eur"), ("charge 1, attempt 1", True))
    expect(charge(channel, "k", "8 eur"), grpc.StatusCode.INVALID_ARGUMENT)
    stranger = charge(channel, "k", "7 eur", ("x-stranger", "1"))
    expect(stranger, grpc.StatusCode.UNAUTHENTICATED)
    # The handler responds with UNAVAILABLE once.
    flaky = charge(channel, "l", "7 eur", ("x-first-code", "14"))
    expect(flaky, ("charge 3, attempt 2", False))
    expect(charge(channel, "l", "7 eur"), ("charge 3, attempt 2", True))
