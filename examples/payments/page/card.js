// One press of a button: its requests, their responses, and how many charges they made.

/** Creates an element. Text stays text, whatever is in it. */
export function element(tag, properties = {}, content = []) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...[content].flat());
  return made;
}

/** How many cards stay on the page. */
const KEPT = 10;

const MEANINGS = { charged: "charged", replayed: "same response again", running: "still running", failed: "rejected" };

/** Every charge that a response has named so far. */
const known = new Set();

export class Card {
  /** How many requests were sent to the route with the layer. */
  sent = 0;
  #words = element("div", { className: "words" });
  #card = element("li");
  #lanes;

  /** With `compare`, each request is also sent to the route without the layer. */
  constructor(title, compare = false, path = "/v1/charges") {
    this.#lanes = [{ path, title: "With the layer" }];
    if (compare) this.#lanes.push({ path: "/v1/unguarded/charges", title: "Without the layer" });
    for (const lane of this.#lanes)
      Object.assign(lane, { sent: 0, charges: 0, responses: [], section: element("section") });
    const sections = this.#lanes.map(({ section }) => section);
    this.#card.append(element("h3", {}, title), element("div", { className: "lanes" }, sections), this.#words);
    const cards = document.getElementById("cards");
    cards.prepend(this.#card);
    while (cards.children.length > KEPT) cards.lastChild.remove();
    this.say("…");
  }

  /** Sends a request for a payment, and returns the response from behind the layer. */
  async send(payment, options) {
    this.sent += 1;
    const [guarded] = await Promise.all(this.#lanes.map((lane) => sendIn(lane, payment, options)));
    return guarded;
  }

  /** Retries, for a minute at most, until the payment has a final response. */
  async sendUntilDone(payment) {
    const deadline = performance.now() + 60_000;
    for (;;) {
      const response = await this.send(payment);
      const isFinal = response.kind !== "running" && response.status < 500;
      if (isFinal || performance.now() > deadline) return response;
      await new Promise((done) => setTimeout(done, 500));
    }
  }

  /** Shows this in place of the number of charges, which the responses do not tell after a crash. */
  headline(text) {
    this.#card.querySelector(".sum b").textContent = text;
  }

  /** Shows these words below the responses, in place of earlier ones, and scrolls to the card if it is out of view. */
  say(...words) {
    this.#words.replaceChildren(...words.filter(Boolean).map((text) => element("p", {}, text)));
    this.#card.scrollIntoView({ block: "nearest" });
  }

  end(...words) {
    this.say(...words);
    this.#card.classList.add("done");
    const told = this.#card.querySelectorAll("h4, .sum, .words p");
    document.getElementById("news").textContent = Array.from(told, (part) => part.textContent).join(". ");
  }
}

async function sendIn(lane, payment, options) {
  lane.sent += 1;
  show(lane);
  const response = await exchange(lane.path, payment, options);
  if (response.charge && !known.has(response.charge)) lane.charges += 1;
  known.add(response.charge);
  lane.responses.push(response);
  show(lane);
  return response;
}

/** Sends one request. `delay` asks for a charge that takes so many milliseconds, and `crash` for a crash. */
async function exchange(path, { key, amount, customer, refund }, { delay, crash, signal } = {}) {
  const { quote } = document.body.dataset;
  const headers = { "Content-Type": "application/json", "Idempotency-Key": quote + key + quote };
  if (delay) headers["Demo-Delay-Ms"] = String(delay);
  if (crash) headers["Demo-Crash"] = "yes";
  const body = JSON.stringify({ amount, currency: "EUR", customer_id: customer, refund_if_interrupted: refund });
  const sent = { path, headers, body };
  try {
    const response = await fetch(path, { method: "POST", headers, body, signal });
    const text = await response.text();
    const { id, attempt, detail } = JSON.parse(text);
    const raw = message(`HTTP/1.1 ${response.status} ${response.statusText}`, response.headers, text);
    const isUnknown = response.status === 409 && text.includes("outcome-unknown");
    const kind = isUnknown ? "failed" : kindOf(response);
    return { kind, isUnknown, status: response.status, charge: id, attempt, detail, sent, raw };
  } catch {
    return {
      kind: "failed",
      sent,
      raw: signal?.aborted ? "You hung up." : "The connection broke before a response came.",
    };
  }
}

function kindOf({ status, headers }) {
  if (status === 201) return headers.has("Idempotent-Replayed") ? "replayed" : "charged";
  return status === 409 ? "running" : "failed";
}

function show({ title, sent, charges, responses, section }) {
  const requests = sent === 1 ? "1 request" : `${sent} requests`;
  const made = charges === 0 ? "No new charge" : charges === 1 ? "1 charge" : `${charges} charges`;
  const dots = Array.from({ length: sent }, (_, at) => element("i", { className: responses[at]?.kind ?? "" }));
  // The charge comes first, even if another response was faster.
  const ordered = responses.toSorted((one, other) => (other.kind === "charged") - (one.kind === "charged"));
  const alike = Map.groupBy(ordered, ({ kind, status }) => `${kind} ${status}`);
  section.replaceChildren(
    element("h4", {}, title),
    element("p", { className: "sum" }, [element("b", {}, responses.length < sent ? "…" : made), ` from ${requests}`]),
    element("div", { className: "dots" }, dots),
    ...Array.from(alike.values(), details),
  );
}

/** The raw messages of one exchange, for all that ended alike. */
function details(responses) {
  const [{ kind, status, sent, raw }] = responses;
  const title = status ? `${status} ${status === 500 ? "interrupted" : MEANINGS[kind]}` : "no response";
  const copy = element("button", { type: "button" }, "Copy as curl");
  copy.addEventListener("click", async () => {
    const command = curl(sent);
    // Only secure pages can use the clipboard. On other pages, the command is shown instead.
    const isCopied = await navigator.clipboard?.writeText(command).then(
      () => true,
      () => false,
    );
    copy.replaceWith(isCopied ? "Copied" : element("pre", {}, command));
  });
  return element("details", { className: kind }, [
    element("summary", {}, `${responses.length} × ${title}`),
    element(
      "pre",
      {},
      message(`POST ${sent.path} HTTP/1.1`, Object.entries({ Host: location.host, ...sent.headers }), sent.body),
    ),
    element("pre", {}, raw),
    copy,
  ]);
}

const message = (start, headers, body) =>
  [start, ...Array.from(headers, ([name, value]) => `${name}: ${value}`), "", body].join("\n");

function curl({ path, headers, body }) {
  const quoted = (text) => `'${text.replaceAll("'", `'\\''`)}'`;
  const lines = Object.entries(headers).map(([name, value]) => `-H ${quoted(`${name}: ${value}`)}`);
  return ["curl -i", quoted(new URL(path, location).href), ...lines, "-d", quoted(body)].join(" ");
}
