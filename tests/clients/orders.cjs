// Calls the server of tests/programs/grpc with grpc-js, and prints each answer as JSON.
//
// usage: orders.cjs ADDRESS SERVICE_CONFIG [KEY=]ORDER...

const grpc = require("@grpc/grpc-js");

const [address, config, ...orders] = process.argv.slice(2);
const keepalive = {
  "grpc.keepalive_time_ms": 10000,
  "grpc.keepalive_timeout_ms": 10000,
};
const options = {
  "grpc.service_config": config,
  "grpc.max_reconnect_backoff_ms": 5000,
  "grpc.enable_http_proxy": 0,
  ...(process.env.WITHOUT_KEEPALIVE ? {} : keepalive),
};
const client = new grpc.Client(address, grpc.credentials.createInsecure(), options);

// Each message has one short string, as field 1.
const serialize = (text) => Buffer.concat([Buffer.from([0x0a, text.length]), Buffer.from(text)]);
const deserialize = (message) => message.subarray(2).toString();

function charge(order) {
  const parts = order.split("=");
  const metadata = process.env.WITHOUT_CALL_OPTION ? new grpc.Metadata() : new grpc.Metadata({ waitForReady: true });
  metadata.set("idempotency-key", parts[0]);
  return new Promise((resolve) => {
    const report = (error, reply) => {
      const rejection = error?.metadata.get("idempotency-rejection")[0];
      resolve(console.log(JSON.stringify({ order, code: error?.code ?? 0, text: error?.details ?? reply, rejection })));
    };
    client.makeUnaryRequest("/payments.v1.Payments/Charge", serialize, deserialize, parts.at(-1), metadata, report);
  });
}

Promise.all(orders.map(charge)).then(() => client.close());
