"""Calls the server of tests/programs/grpc with grpcio, and prints each answer as JSON.

usage: orders.py ADDRESS SERVICE_CONFIG [KEY=]ORDER...
"""

import json
import os
import sys

import grpc

address, config, *orders = sys.argv[1:]
options = [
    ("grpc.service_config", config),
    ("grpc.max_reconnect_backoff_ms", 5000),
    ("grpc.enable_http_proxy", 0),
]
if "WITHOUT_KEEPALIVE" not in os.environ:
    options += [
        ("grpc.keepalive_time_ms", 10000),
        ("grpc.keepalive_timeout_ms", 10000),
        ("grpc.http2.ping_timeout_ms", 10000),
        ("grpc.http2.max_pings_without_data", 0),
    ]

with grpc.insecure_channel(address, options) as channel:
    # Each message has one short string, as field 1.
    charge = channel.unary_unary(
        "/payments.v1.Payments/Charge",
        request_serializer=lambda text: bytes([0x0A, len(text)]) + text.encode(),
        response_deserializer=lambda message: message[2:].decode(),
    )
    calls = []
    for order in orders:
        parts = order.split("=")
        calls.append(charge.future(parts[-1], metadata=[("idempotency-key", parts[0])]))
    for order, call in zip(orders, calls, strict=True):
        answer = {
            "order": order,
            "code": call.code().value[0],
            "text": call.details() if call.exception() else call.result(),
            "rejection": dict(call.trailing_metadata()).get("idempotency-rejection"),
        }
        print(json.dumps(answer), flush=True)
