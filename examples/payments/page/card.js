// A card shows the requests that one button sent for one payment. Its headlines and sentences come from `words.js`.

import { byId, element, setChildren, setText } from "./element.js";
import { formatAmount } from "./input.js";
import { counted, ledger } from "./ledger.js";
import { isOrder, noteCharge, randomId, update } from "./payment.js";
import { asCurl, asHttp, send } from "./request.js";
import { explain, headline } from "./words.js";

/**
 * @typedef {import("./request.js").Exchange} Exchange
 * @typedef {import("./request.js").SendOptions} SendOptions
 */

const MEANINGS = { charged: "charged", replayed: "same response again", running: "still running", failed: "rejected" };

export class Card {
  /** How often the visitor has pressed the button for this card. */
  presses = 0;
  /** The labels of this card's requests. */
  requestIds = [randomId()];
  /** @type {"not-charged" | "crash-not-allowed" | "crash-not-confirmed" | "order-lost" | undefined} */
  obstacle;
  /** @type {string[] | undefined} The IDs in the ledger when the server agreed to crash. */
  chargesBeforeCrash;
  node = element("li");
  #title;
  #heading = element("h3");
  #words = element("div", { className: "words" });
  #runningActions = 0;
  #ledgerMark = ledger.mark();

  /**
   * @param {string} button The button's name.
   * @param {string} title
   * @param {import("./payment.js").Payment} payment
   * @param {{compare: boolean}} options With `compare`, each charge is also sent to the route without the layer.
   */
  constructor(button, title, payment, { compare }) {
    this.button = button;
    this.payment = payment;
    this.compare = compare;
    /** The amount that this card sends, in cents. */
    this.amount = payment.amount;
    this.#title = title;
    this.guarded = new Lane(isOrder(payment) ? "/v1/orders" : "/v1/charges", { hasLayer: true });
    this.lanes = [this.guarded];
    if (compare && !isOrder(payment)) this.lanes.push(new Lane("/v1/unguarded/charges", { hasLayer: false }));
    const sections = this.lanes.map((lane) => lane.node);
    this.node.append(this.#heading, element("div", { className: "lanes" }, sections), this.#words);
  }

  /** @returns {boolean} */
  get isRunning() {
    return this.#runningActions > 0;
  }

  /** @returns {boolean} Whether the ledger has been read since this card's last response. */
  get isLedgerCurrent() {
    return ledger.wasReadSince(this.#ledgerMark);
  }

  /**
   * Runs an action, reads the ledger, and shows the result.
   * @param {(card: Card) => Promise<void>} action
   */
  async run(action) {
    this.#runningActions += 1;
    this.show();
    await action(this);
    this.#ledgerMark = ledger.mark();
    await ledger.refresh();
    this.#runningActions -= 1;
    this.show();
    if (this.isRunning) return;
    const told = this.node.querySelectorAll("h4, .sum, .words p");
    byId("news").textContent = Array.from(told, (part) => part.textContent).join(". ");
  }

  /**
   * Sends one request in each lane.
   * @param {SendOptions} [options]
   */
  async send(options) {
    await Promise.all(this.lanes.map((lane) => this.sendIn(lane, options)));
  }

  /**
   * @param {Lane} lane
   * @param {SendOptions} [options]
   * @returns {Promise<Exchange>}
   */
  async sendIn(lane, options) {
    const { payment } = this;
    const [requestId] = this.requestIds;
    if (!payment.requestIds.includes(requestId)) update(payment, { requestIds: [...payment.requestIds, requestId] });
    lane.sent += 1;
    this.show();

    const exchange = await send(lane.path, payment, requestId, options);
    lane.add(exchange);
    this.#ledgerMark = ledger.mark();
    if (lane.hasLayer) {
      if (exchange.chargeId) noteCharge(payment, exchange.chargeId);
      if (exchange.refundId) update(payment, { refundId: exchange.refundId });
      if (exchange.isFinal) update(payment, { isSettled: true });
    }
    this.show();
    return exchange;
  }

  /** Brings the card up to date with its responses and the ledger. */
  show() {
    const request = `${this.#title}: ${formatAmount(this.amount)} EUR for `;
    setChildren(this.#heading, [element("span", {}, request), element("bdi", {}, this.payment.customer)]);
    const made = ledger.madeBy(this.requestIds);
    for (const lane of this.lanes) {
      lane.charges = made.filter((charge) => (charge.attempt !== null) === lane.hasLayer);
      if (lane.charges.length > 0) lane.hasCharged = true;
      lane.show(headline(this, lane));
    }
    setChildren(this.#words, explain(this).map(paragraph));
    this.node.classList.toggle("done", !this.isRunning);
  }
}

/** The requests of a card that went to one route, with or without the layer. */
export class Lane {
  sent = 0;
  /** @type {Exchange[]} */
  exchanges = [];
  /** @type {import("./ledger.js").Charge[]} What the ledger shows for these requests. */
  charges = [];
  /** Whether these requests have made a charge, even if the ledger has lost it since. */
  hasCharged = false;
  #headline = element("b");
  #requests = element("span");
  #dots = element("div", { className: "dots" });
  /** @type {Map<string, {count: number, summary: HTMLElement}>} */
  #groups = new Map();

  /**
   * @param {string} path
   * @param {{hasLayer: boolean}} options
   */
  constructor(path, { hasLayer }) {
    this.path = path;
    this.hasLayer = hasLayer;
    this.node = element("section", {}, [
      element("h4", {}, hasLayer ? "With the layer" : "Without the layer"),
      element("p", { className: "sum" }, [this.#headline, this.#requests]),
      this.#dots,
    ]);
  }

  /**
   * Counts an exchange with those that ended alike. Groups are only appended, so they keep their order and focus.
   * @param {Exchange} exchange
   */
  add(exchange) {
    this.exchanges.push(exchange);
    if (exchange.kind === "charged") this.hasCharged = true;
    const title = titleOf(exchange);
    let group = this.#groups.get(title);
    if (!group) {
      group = { count: 0, summary: element("summary") };
      this.#groups.set(title, group);
      this.node.append(details(group.summary, exchange));
    }
    group.count += 1;
    group.summary.textContent = `${group.count} × ${title}`;
  }

  /** @param {string} text The headline. */
  show(text) {
    setText(this.#headline, text);
    setText(this.#requests, this.sent === 0 ? "" : ` from ${counted(this.sent, "request")}`);
    const kinds = Array.from({ length: this.sent }, (_, at) => this.exchanges[at]?.kind ?? "");
    const dots = kinds.map((className) => element("i", { className }));
    setChildren(this.#dots, dots);
  }
}

/**
 * @param {Exchange} exchange
 * @returns {string}
 */
function titleOf({ kind, status, refundId }) {
  if (!status) return "no response";
  if (refundId) return `${status} refunded`;
  return status === 500 ? "500 interrupted" : `${status} ${MEANINGS[kind]}`;
}

/**
 * @param {string | {command: string}} sentence
 * @returns {HTMLElement}
 */
function paragraph(sentence) {
  if (typeof sentence === "string") return element("p", {}, sentence);
  return element("p", {}, element("code", {}, sentence.command));
}

/**
 * @param {HTMLElement} summary
 * @param {Exchange} exchange
 * @returns {HTMLElement} The raw messages of an exchange.
 */
function details(summary, { kind, sent, raw }) {
  const copy = element("button", { type: "button", ariaLive: "polite" }, "Copy as curl");
  const fallback = element("div");
  copy.addEventListener("click", async () => {
    try {
      await navigator.clipboard.writeText(asCurl(sent));
      copy.textContent = "Copied";
    } catch {
      // Only secure pages can use the clipboard. On other pages, the command is shown instead.
      setChildren(fallback, [element("pre", {}, asCurl(sent))]);
    }
  });
  copy.addEventListener("blur", () => setText(copy, "Copy as curl"));
  const messages = [element("pre", {}, asHttp(sent)), element("pre", {}, raw)];
  return element("details", { className: kind }, [summary, ...messages, copy, fallback]);
}
