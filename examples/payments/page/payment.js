// The visitor's current payment and its key. It is saved before each request, so that a reload keeps the key.

/**
 * @typedef {object} Payment
 * @property {string} key The `Idempotency-Key` of all its requests.
 * @property {string} button The name of the button that started it.
 * @property {number} amount In cents.
 * @property {string} customer
 * @property {string[]} requestIds The labels of its requests, by which the ledger's charges are matched to it.
 * @property {string[]} chargeIds Every charge that it has had behind the layer, even if the ledger has lost it since.
 * @property {boolean} isSettled Whether its outcome is known. Until then, no other payment can start.
 * @property {boolean} isClosed Whether the visitor has asked for a new payment since.
 * @property {string} [refundId] The refund, if it was an order that was cancelled.
 */

const STORAGE_NAME = "payment";

/** @type {Payment | null} */
let current = load();

/** @returns {Payment | null} */
export function currentPayment() {
  return current;
}

/**
 * Returns the payment that a press stands for. Time plays no part: the same button with the same values is the same
 * payment, however late the press comes, until the visitor asks for a new one.
 * @param {string} button
 * @param {{amount: number, customer: string}} values
 * @returns {Payment | null} `null` if this would be a new payment while the current one has no known outcome.
 */
export function paymentFor(button, { amount, customer }) {
  if (current && !current.isClosed) {
    const isSame = current.button === button && current.amount === amount && current.customer === customer;
    if (isSame) return current;
    if (!current.isSettled) return null;
  }
  const key = randomId();
  current = { key, button, amount, customer, requestIds: [], chargeIds: [], isSettled: false, isClosed: false };
  save();
  return current;
}

/**
 * Changes a payment, and saves it if it is still the current one.
 * @param {Payment} payment
 * @param {Partial<Payment>} changes
 */
export function update(payment, changes) {
  Object.assign(payment, changes);
  save();
}

/**
 * Notes a charge of a payment, which makes its outcome known.
 * @param {Payment} payment
 * @param {string} id
 */
export function noteCharge(payment, id) {
  if (!payment.chargeIds.includes(id)) update(payment, { chargeIds: [...payment.chargeIds, id], isSettled: true });
}

/**
 * @param {Payment} payment
 * @returns {boolean} Whether it goes to the resumable route for orders, and not to the route for charges.
 */
export function isOrder(payment) {
  return payment.button === "book" || payment.button === "refund";
}

/** @returns {string} 16 hexadecimal digits. `crypto.randomUUID` is missing on a page that a phone opens over HTTP. */
export function randomId() {
  const bytes = crypto.getRandomValues(new Uint8Array(8));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** @returns {Payment | null} */
function load() {
  try {
    return JSON.parse(sessionStorage.getItem(STORAGE_NAME) ?? "null") ?? history.state;
  } catch {
    return history.state;
  }
}

function save() {
  try {
    sessionStorage.setItem(STORAGE_NAME, JSON.stringify(current));
  } catch {
    // A browser that blocks cookies also blocks storage. The history entry survives a reload too.
    history.replaceState(current, "");
  }
}
