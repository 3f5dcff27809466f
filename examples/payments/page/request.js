// One HTTP request for a payment: how it is sent, what its response means, and how it looks as text.

/**
 * @typedef {object} Sent
 * @property {string} path
 * @property {Record<string, string>} headers
 * @property {string} body
 *
 * @typedef {object} Exchange
 * @property {"charged" | "replayed" | "running" | "failed"} kind
 * @property {boolean} isFinal Whether a retry would learn nothing new.
 * @property {Sent} sent
 * @property {string} raw The response as text, or why there is none.
 * @property {number} [status] Missing if no response came.
 * @property {boolean} [hasHungUp] Whether the page itself gave up on the response.
 * @property {string} [rejection] The name of the layer's rejection, such as "key-reused".
 * @property {string} [detail] The explanation in an error response.
 * @property {string} [chargeId]
 * @property {string} [refundId]
 *
 * @typedef {object} SendOptions
 * @property {number} [amount] Another amount than the payment's, in cents.
 * @property {number} [delay] Asks for a charge that takes so many milliseconds.
 * @property {number} [hangUpAfter] Gives up on the response after so many milliseconds.
 * @property {boolean} [crash] Asks the handler of an order to crash after its charge.
 */

const PROBLEM_TYPES = "urn:tower-idempotency:problem:";

/**
 * @param {string} path
 * @param {import("./payment.js").Payment} payment
 * @param {string} requestId
 * @param {SendOptions} [options]
 * @returns {Promise<Exchange>}
 */
export async function send(path, payment, requestId, { amount = payment.amount, delay, hangUpAfter, crash } = {}) {
  const { quote } = document.body.dataset;
  /** @type {Record<string, string>} */
  const headers = {
    "Content-Type": "application/json",
    "Demo-Request-Id": requestId,
    "Idempotency-Key": quote + payment.key + quote,
  };
  if (delay) headers["Demo-Delay-Ms"] = String(delay);
  if (crash) headers["Demo-Crash"] = "yes";
  /** @type {Record<string, unknown>} */
  const order = { amount, currency: "EUR", customer_id: payment.customer };
  if (payment.button === "refund") order.refund_if_interrupted = true;
  const sent = { path, headers, body: JSON.stringify(order) };

  const signal = hangUpAfter ? AbortSignal.timeout(hangUpAfter) : undefined;
  try {
    const response = await fetch(path, { method: "POST", headers, body: sent.body, signal });
    return interpret(sent, response, await response.text());
  } catch {
    const hasHungUp = signal?.aborted;
    const raw = hasHungUp ? "You hung up." : "No readable response came.";
    return { kind: "failed", isFinal: false, hasHungUp, sent, raw };
  }
}

/**
 * @param {Sent} sent
 * @param {Response} response
 * @param {string} text
 * @returns {Exchange}
 */
function interpret(sent, { status, statusText, headers }, text) {
  const { id, refund, type, detail } = JSON.parse(text);
  const rejection = type?.replace(PROBLEM_TYPES, "");
  /** @type {Exchange["kind"]} */
  let kind = "failed";
  if (status === 201) kind = headers.has("Idempotent-Replayed") ? "replayed" : "charged";
  if (rejection === "in-flight") kind = "running";
  // Other errors, such as a proxy's 429, say nothing about an earlier request with the same key.
  const isFinal = [201, 400, 409, 410, 422].includes(status) && kind !== "running";
  const raw = message(`HTTP/1.1 ${status} ${statusText}`, headers, text);
  return { kind, isFinal, sent, raw, status, rejection, detail, chargeId: id, refundId: refund };
}

/**
 * @param {Sent} sent
 * @returns {string}
 */
export function asHttp({ path, headers, body }) {
  return message(`POST ${path} HTTP/1.1`, Object.entries({ Host: location.host, ...headers }), body);
}

/**
 * @param {Sent} sent
 * @returns {string} A command for a POSIX shell.
 */
export function asCurl({ path, headers, body }) {
  /** @param {string} text */
  const quoted = (text) => `'${text.replaceAll("'", `'\\''`)}'`;
  const lines = Object.entries(headers).map(([name, value]) => `-H ${quoted(`${name}: ${value}`)}`);
  return ["curl -i", quoted(new URL(path, location.href).href), ...lines, "-d", quoted(body)].join(" ");
}

/**
 * @param {string} start
 * @param {Iterable<[string, string]>} headers
 * @param {string} body
 * @returns {string}
 */
function message(start, headers, body) {
  return [start, ...Array.from(headers, ([name, value]) => `${name}: ${value}`), "", body].join("\n");
}
