// What each button sends. Every action uses the key of its card's payment, so none of them can start another payment.

import { MAX_AMOUNT } from "./input.js";
import { getJson, ledger } from "./ledger.js";
import { update } from "./payment.js";

/** @typedef {import("./card.js").Card} Card */

/** How long an action waits for an outcome. After that, the visitor can press "Retry". */
const PATIENCE_MS = 60_000;
const PAUSE_MS = 500;

/**
 * Runs a button's action on a card.
 * @param {Card} card
 * @returns {Promise<void>}
 */
export function act(card) {
  if (card.button === "change") return changeAmount(card);
  if (card.button === "many") return sendMany(card);
  // A finished payment has no charge left to interrupt, so a further press only repeats its request.
  if (card.payment.isSettled) return card.send();
  if (card.button === "hangup") return hangUp(card);
  if (card.button === "crash") return crashServer(card);
  if (card.button === "book" || card.button === "refund") return abandonOrder(card);
  return card.send();
}

/** @param {Card} card */
async function sendMany(card) {
  await Promise.all(Array.from({ length: 50 }, () => card.send({ delay: 40 })));
}

/** @param {Card} card */
async function changeAmount(card) {
  // The layer can reject the other amount only if the first request has reached it. Otherwise it would be charged.
  const mark = ledger.mark();
  await ledger.refresh();
  const isCharged = ledger.wasReadSince(mark) && ledger.chargesOf(card.payment).length > 0;
  card.obstacle = isCharged ? undefined : "not-charged";
  if (!isCharged) return;
  const { amount } = card.payment;
  card.amount = amount + 1000 <= MAX_AMOUNT ? amount + 1000 : amount - 1000;
  await card.send({ amount: card.amount });
}

/** @param {Card} card */
function hangUp(card) {
  return sendUntilFinal(card, { delay: 2000, hangUpAfter: 700 });
}

/** @param {Card} card */
async function crashServer(card) {
  await ledger.refresh();
  const chargeIds = ledger.charges.map((charge) => charge.id);
  const response = await fetch("crash", { method: "POST", headers: { "Demo-Crash": "yes" } }).catch(() => null);
  if (!response?.ok) {
    card.obstacle = response?.status === 404 ? "crash-not-allowed" : "crash-not-confirmed";
    const wasSent = card.payment.requestIds.length > 0;
    if (!wasSent) update(card.payment, { isSettled: true, isClosed: true });
    return;
  }
  card.obstacle = undefined;
  card.chargesBeforeCrash = chargeIds;
  await sendUntilFinal(card, { delay: 5000 });
}

/**
 * Lets an order crash after its charge, and then only watches its status.
 * @param {Card} card
 */
async function abandonOrder(card) {
  const { status } = await card.sendIn(card.guarded, { crash: true });
  if (status !== 500) return;
  const deadline = performance.now() + PATIENCE_MS;
  while (!card.payment.isSettled && performance.now() < deadline) {
    await pause();
    const order = await getJson(`v1/orders/${card.payment.key}`);
    if (order?.response) update(card.payment, { isSettled: true, refundId: order.response.refund });
    if (order?.status === 404) {
      card.obstacle = "order-lost";
      update(card.payment, { isSettled: true });
    }
  }
}

/**
 * Sends a first request in each lane, and retries until that lane has a final response.
 * @param {Card} card
 * @param {import("./request.js").SendOptions} firstOptions
 */
async function sendUntilFinal(card, firstOptions) {
  const deadline = performance.now() + PATIENCE_MS;
  const lanes = card.lanes.map(async (lane) => {
    let exchange = await card.sendIn(lane, firstOptions);
    while (!exchange.isFinal && performance.now() < deadline) {
      await pause();
      exchange = await card.sendIn(lane);
    }
  });
  await Promise.all(lanes);
}

/** @returns {Promise<void>} */
function pause() {
  return new Promise((resolve) => setTimeout(resolve, PAUSE_MS));
}
