// Reads the server's ledger and shows it. The ledger is the only source of what the page says about charges.

import { byId, element, setChildren, setText } from "./element.js";
import { formatAmount } from "./input.js";

/**
 * @typedef {object} Charge
 * @property {string} id
 * @property {number} amount In cents.
 * @property {string} currency
 * @property {string} customer_id
 * @property {number | null} attempt `null` for a charge without the layer.
 * @property {string} [request_id]
 */

/** How many charges are shown. */
const SHOWN = 10;
const READ_TIMEOUT_MS = 5000;

class Ledger extends EventTarget {
  /** @type {Charge[]} The result of the last successful read, oldest first. */
  charges = [];
  #readsStarted = 0;
  #lastSuccessfulRead = 0;
  #queue = Promise.resolve();
  #isReadQueued = false;

  /**
   * Reads the ledger, and then sends a "read" event. Reads take turns, so an old list never replaces a newer one.
   * @returns {Promise<void>}
   */
  refresh() {
    if (!this.#isReadQueued) {
      this.#isReadQueued = true;
      this.#queue = this.#queue.then(() => this.#read());
    }
    return this.#queue;
  }

  /** @returns {number} A mark for `wasReadSince`. */
  mark() {
    return this.#readsStarted;
  }

  /**
   * @param {number} mark
   * @returns {boolean} Whether `charges` has everything that happened before the mark was taken.
   */
  wasReadSince(mark) {
    return this.#lastSuccessfulRead > mark;
  }

  /**
   * @param {string[]} requestIds
   * @returns {Charge[]} The charges that these requests made, with or without the layer.
   */
  madeBy(requestIds) {
    return this.charges.filter((charge) => charge.request_id && requestIds.includes(charge.request_id));
  }

  /**
   * @param {import("./payment.js").Payment} payment
   * @returns {Charge[]} The charges of this payment behind the layer.
   */
  chargesOf(payment) {
    return this.madeBy(payment.requestIds).filter((charge) => charge.attempt !== null);
  }

  /**
   * @param {string[]} chargeIds
   * @returns {number} How many of these charges the ledger does not have.
   */
  countMissing(chargeIds) {
    const present = new Set(this.charges.map((charge) => charge.id));
    return chargeIds.filter((id) => !present.has(id)).length;
  }

  async #read() {
    this.#isReadQueued = false;
    this.#readsStarted += 1;
    const charges = await getJson("v1/charges");
    const isRead = Array.isArray(charges);
    byId("down").hidden = isRead;
    if (isRead) {
      this.charges = charges;
      this.#lastSuccessfulRead = this.#readsStarted;
      show(charges);
    }
    this.dispatchEvent(new Event("read"));
  }
}

export const ledger = new Ledger();

/**
 * @param {string} path
 * @returns {Promise<any>} The body of the response, or `null` if none came.
 */
export async function getJson(path) {
  try {
    const response = await fetch(path, { cache: "no-store", signal: AbortSignal.timeout(READ_TIMEOUT_MS) });
    return await response.json();
  } catch {
    return null;
  }
}

/**
 * @param {number} count
 * @param {string} noun
 * @returns {string} Such as "1 charge" or "2 charges".
 */
export function counted(count, noun) {
  return count === 1 ? `1 ${noun}` : `${count} ${noun}s`;
}

/**
 * @param {string} id
 * @returns {string} As much of a charge's or refund's ID as the page shows.
 */
export function shortId(id) {
  return id.slice(0, 11);
}

/** @param {Charge[]} charges */
function show(charges) {
  setChildren(byId("charges"), charges.slice(-SHOWN).reverse().map(row));
  setText(byId("total"), counted(charges.length, "charge"));
  const older = byId("older");
  older.hidden = charges.length <= SHOWN;
  setText(older, `and ${charges.length - SHOWN} older`);
}

/**
 * @param {Charge} charge
 * @returns {HTMLElement}
 */
function row({ id, amount, currency, customer_id, attempt }) {
  return element("tr", {}, [
    element("td", {}, element("code", { title: id }, shortId(id))),
    element("td", {}, `${formatAmount(amount)} ${currency}`),
    element("td", {}, element("bdi", {}, customer_id)),
    element("td", {}, attempt ? `attempt ${attempt}` : "none"),
  ]);
}
