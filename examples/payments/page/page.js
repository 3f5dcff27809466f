// The form: which payment a press belongs to, which card shows it, and the hint below the fields.

import { act } from "./actions.js";
import { Card } from "./card.js";
import { byId, setText } from "./element.js";
import { InputError, formatAmount, parseAmount, parseCustomer } from "./input.js";
import { ledger } from "./ledger.js";
import { currentPayment, noteCharge, paymentFor, update } from "./payment.js";
import { ALLOW_CRASH } from "./words.js";

/** @typedef {import("./payment.js").Payment} Payment */

/** How many cards stay on the page. */
const KEPT = 10;

const form = /** @type {HTMLFormElement} */ (byId("form"));
const controls = /** @type {HTMLFormControlsCollection & Record<string, HTMLInputElement>} */ (form.elements);

/** @type {Card[]} Newest first. */
const cards = [];

/**
 * Why the last press did nothing. A refusal that waits for a payment ends when that payment's outcome is known.
 * @type {{message: string, field?: string, waitsFor?: Payment | null} | null}
 */
let refusal = null;

for (const button of form.querySelectorAll("button")) {
  button.addEventListener("click", (event) => {
    event.preventDefault();
    refusal = null;
    press(button.name);
    showForm();
  });
}
form.addEventListener("keydown", (event) => {
  // A held Enter key is one press. Its repeats would be harmless, but they would flood the card.
  if (event.key === "Enter" && event.repeat) event.preventDefault();
});
form.addEventListener("input", () => {
  refusal = null;
  showForm();
});
ledger.addEventListener("read", followLedger);

restorePayment();
showForm();
watchLedger();

/** @param {string} button */
function press(button) {
  const payment = currentPayment();
  if (button === "retry" || button === "change") {
    if (payment) runOnCard(button, payment);
  } else if (button === "next") {
    closePayment(payment);
  } else if (button === "crash" && document.body.dataset.crash === "off") {
    refusal = { message: `Crashes are off. Restart with this, and reload: ${ALLOW_CRASH}` };
  } else {
    pay(button);
  }
}

/** @param {string} button */
function pay(button) {
  const values = readForm();
  if (values instanceof InputError) {
    refusal = values;
    return;
  }
  const payment = paymentFor(button, values);
  if (payment) runOnCard(button, payment);
  else refuseNewPayment();
}

/** @param {Payment | null} payment */
function closePayment(payment) {
  if (!payment) return;
  if (payment.isSettled) update(payment, { isClosed: true });
  else refuseNewPayment();
}

function refuseNewPayment() {
  const message = "No new payment can start until the outcome of the last one is known. Wait, or press “Retry”.";
  refusal = { message, waitsFor: currentPayment() };
}

/** @returns {{amount: number, customer: string} | InputError} */
function readForm() {
  try {
    return { amount: parseAmount(controls.amount.value), customer: parseCustomer(controls.customer.value) };
  } catch (error) {
    if (error instanceof InputError) return error;
    throw error;
  }
}

/**
 * Runs a button's action. A repeated press joins the card of the press before it.
 * @param {string} button
 * @param {Payment} payment
 */
async function runOnCard(button, payment) {
  /** @param {Card} card */
  const isRepeatOf = (card) => card.button === button && card.payment === payment;
  const running = cards.find((card) => isRepeatOf(card) && card.isRunning);
  const sendsOneRequest = button === "pay" || button === "retry";
  if (running && !sendsOneRequest) {
    running.presses += 1;
    return;
  }
  const compare = controls.compare.checked;
  let [card] = cards;
  if (!card || !isRepeatOf(card) || card.compare !== compare) {
    card = new Card(button, labelOf(button), payment, { compare });
    addCard(card);
  }
  card.presses += 1;
  // Only the area of the results scrolls, which has none of the form's buttons.
  byId("happened").scrollTop = 0;
  await card.run(act);
  followLedger();
}

/** @param {Card} card */
function addCard(card) {
  cards.unshift(card);
  byId("cards").prepend(card.node);
  if (cards.length > KEPT) cards.pop()?.node.remove();
}

/** After a reload, puts the payment back into the form, and shows what the ledger has for it. */
function restorePayment() {
  const payment = currentPayment();
  if (!payment) return;
  controls.amount.value = formatAmount(payment.amount);
  controls.customer.value = payment.customer;
  const card = new Card("restored", "Before the reload", payment, { compare: false });
  card.requestIds = [...payment.requestIds];
  card.guarded.hasCharged = payment.chargeIds.length > 0;
  addCard(card);
  card.run(async () => {});
}

/** Shows what the ledger has learned. A charge in it settles a payment whose response was lost. */
function followLedger() {
  const payment = currentPayment();
  if (payment) {
    for (const charge of ledger.chargesOf(payment)) noteCharge(payment, charge.id);
  }
  for (const card of cards) card.show();
  showForm();
}

async function watchLedger() {
  if (!document.hidden) await ledger.refresh();
  setTimeout(watchLedger, 1000);
}

function showForm() {
  const payment = currentPayment();
  if (refusal?.waitsFor?.isSettled) refusal = null;
  controls.retry.disabled = !payment;
  controls.change.disabled = !payment;
  for (const field of ["amount", "customer"]) controls[field].ariaInvalid = String(refusal?.field === field);
  const hint = byId("hint");
  hint.classList.toggle("refusal", refusal !== null);
  setText(hint, refusal?.message ?? hintFor(payment));
}

/**
 * @param {Payment | null} payment
 * @returns {string} What the next press will do.
 */
function hintFor(payment) {
  if (payment && !payment.isSettled) return "The outcome of this payment is not known yet, so it keeps its key.";
  const ready = "Ready for a new payment, with a new key.";
  const values = readForm();
  if (!payment || payment.isClosed || values instanceof InputError) return ready;
  const isUnchanged = values.amount === payment.amount && values.customer === payment.customer;
  if (!isUnchanged) return ready;
  return `“${labelOf(payment.button)}” now repeats this payment with its key. To pay again, press “New payment” first.`;
}

/**
 * @param {string} button
 * @returns {string}
 */
function labelOf(button) {
  return controls[button].querySelector("b")?.textContent ?? button;
}
