// What a card says. Each statement follows from the ledger or from a response, never from what a button should do.

import { formatAmount } from "./input.js";
import { counted, ledger, shortId } from "./ledger.js";
import { isOrder } from "./payment.js";

/**
 * @typedef {import("./card.js").Card} Card
 * @typedef {string | {command: string}} Sentence
 */

export const ALLOW_CRASH = "cargo run --example payments -- --allow-crash";
const KEEP_KEYS =
  "cargo run --example payments --features sqlite -- --allow-crash --lease-ms 3000 --store sqlite:payments.db";

/**
 * Says how many charges the ledger has from a lane's requests. A missing charge proves nothing while one of those
 * requests may still arrive or run.
 * @param {Card} card
 * @param {import("./card.js").Lane} lane
 * @returns {string}
 */
export function headline(card, lane) {
  const { payment } = card;
  const isAbandonedOrder = card.button === "book" || card.button === "refund";
  if (lane.charges.length === 1 && isAbandonedOrder) return "Booked";
  if (lane.charges.length > 0) return counted(lane.charges.length, "charge");
  if (card.isRunning) return hasHandlerCrashed(card) ? "Not booked yet" : "…";
  if (lane.sent === 0 && card.obstacle) return "Nothing sent";
  if (!card.isLedgerCurrent) return "Outcome unknown";
  if (lane.hasCharged) return "Gone from the ledger";
  const isKnown = lane.hasLayer ? payment.isSettled : lane.exchanges.every((exchange) => exchange.isFinal);
  if (!isKnown) return "Outcome unknown";
  if (payment.refundId) return "Refunded";
  const isBlocked = lane.exchanges.some((exchange) => exchange.rejection === "outcome-unknown");
  if (isBlocked || card.obstacle === "order-lost") return "No charge in the ledger";
  return "No new charge";
}

/**
 * @param {Card} card
 * @returns {Sentence[]} The sentences below a card's responses.
 */
export function explain(card) {
  if (card.isRunning) return aboutWaiting(card);
  if (card.obstacle) return aboutObstacle(card);
  return [
    ...aboutCrash(card),
    ...aboutLedger(card),
    ...aboutResponses(card),
    ...aboutKeyAfterCrash(card),
    ...aboutOrder(card),
    ...aboutPresses(card),
  ];
}

/**
 * @param {Card} card
 * @returns {Sentence[]}
 */
function aboutWaiting(card) {
  if (hasHandlerCrashed(card)) {
    return ["The handler crashed before it booked the charge. The layer waits a few seconds for a retry…"];
  }
  if (card.chargesBeforeCrash && !card.payment.isSettled) {
    return ["The server crashes, and the page retries. A key that survives is blocked for 30 s, or for --lease-ms."];
  }
  return [];
}

/**
 * @param {Card} card
 * @returns {Sentence[]}
 */
function aboutObstacle(card) {
  switch (card.obstacle) {
    case "not-charged":
      return [
        "The ledger did not confirm a charge for this payment, so the server might not know its key.",
        "Another amount could then be charged, so the page did not send it.",
        card.payment.isSettled ? "Try again after a payment that is in the ledger." : "Press “Retry” first.",
      ];
    case "crash-not-allowed":
      return ["This server does not allow a crash. Stop it, and run:", { command: ALLOW_CRASH }];
    case "crash-not-confirmed":
      return ["The server did not confirm that it would crash, so the page did not send the payment."];
    case "order-lost":
      return ["The server no longer has this order. Keys in memory are lost if it stops.", ...aboutLedger(card)];
    case undefined:
      return [];
  }
}

/**
 * @param {Card} card
 * @returns {Sentence[]}
 */
function aboutLedger(card) {
  const { payment } = card;
  const advice = "“Retry” is safe, because it sends the same key.";
  if (!card.isLedgerCurrent) return [`The ledger cannot be read, so the page cannot tell what was charged. ${advice}`];

  const charges = ledger.chargesOf(payment);
  const amounts = charges.map((charge) => `${formatAmount(charge.amount)} ${charge.currency}`).join(" and ");
  const hasUnguardedCharges = ledger.madeBy(payment.requestIds).length > charges.length;
  const ledgerHas = hasUnguardedCharges ? "With the layer, the ledger has" : "The ledger has";
  const sentences = [];
  if (charges.length > 0) {
    sentences.push(`${ledgerHas} ${counted(charges.length, "charge")} for this key: ${amounts}.`);
  } else if (payment.isSettled) {
    sentences.push(`${ledgerHas} no charge for this key.`);
  } else {
    sentences.push(`${ledgerHas} no charge for this key yet, but one may still come. ${advice}`);
  }
  if (ledger.countMissing(payment.chargeIds) > 0) {
    sentences.push("An earlier charge for this key is gone. A ledger in memory is wiped when the server stops.");
  }
  if (payment.chargeIds.length > 1) {
    sentences.push("The store had lost the key, so it was charged again. Keys in memory do not survive a restart.");
  }
  return sentences;
}

/**
 * @param {Card} card
 * @returns {Sentence[]}
 */
function aboutResponses(card) {
  const { exchanges } = card.guarded;
  const last = exchanges.at(-1);
  if (!last) return [];
  if (!last.status) return ["No response came."];
  if (last.rejection === "key-reused") {
    return ["The layer rejected the request, because a key belongs to one request. Another amount needs a new key."];
  }
  if (last.rejection === "outcome-unknown") {
    return ["In plain mode, the layer cannot tell whether the interrupted request charged, so it rejects the retry."];
  }
  if (last.kind === "replayed" && exchanges[0].hasHungUp && card.guarded.hasCharged) {
    return ["The charge continued without you, and the retry got its response."];
  }
  if (exchanges.every((exchange) => exchange.kind === "replayed")) {
    return ["The layer sent the first response again. The handler did not run."];
  }
  if (exchanges.every((exchange) => exchange.kind === "running")) {
    return ["An earlier request still held the key, so the handler did not run again."];
  }
  return last.kind === "failed" && last.detail ? [last.detail] : [];
}

/**
 * @param {Card} card
 * @returns {Sentence[]}
 */
function aboutCrash(card) {
  if (!hasServerCrashed(card) || !card.isLedgerCurrent) return [];
  const before = card.chargesBeforeCrash ?? [];
  const missing = ledger.countMissing(before);
  let crash = "The server crashed.";
  if (missing > 0) {
    crash += ` Its ledger was in memory and was wiped. It lost ${counted(missing, "earlier charge")}.`;
  } else if (before.length > 0) {
    crash += ` The ledger kept its ${counted(before.length, "earlier charge")}.`;
  }
  return [`${crash} The page retried this payment with its key.`];
}

/**
 * @param {Card} card
 * @returns {Sentence[]}
 */
function aboutKeyAfterCrash(card) {
  const [charge] = card.guarded.charges;
  if (!hasServerCrashed(card) || !charge) return [];
  if (charge.attempt !== null && charge.attempt > 1) {
    return [`The store still had the key, so the handler saw that this was attempt ${charge.attempt}.`];
  }
  return [
    "The store did not have the key, so the retry ran as attempt 1. Keys in memory are lost in a crash.",
    "To keep the keys and the ledger, stop the server and run:",
    { command: KEEP_KEYS },
  ];
}

/**
 * @param {Card} card
 * @returns {Sentence[]}
 */
function aboutOrder(card) {
  const { payment } = card;
  if (!isOrder(payment)) return [];
  const sentences = [];
  const wasRetried = payment.requestIds.length > 1 || card.guarded.sent > 1;
  const finisher = wasRetried ? "a retry or its recovery" : "its recovery";
  const found = "The layer kept the partially completed order";
  const [charge] = card.guarded.charges;
  if (hasHandlerCrashed(card) && charge) sentences.push(`${found}, and ${finisher} booked ${shortId(charge.id)}.`);
  if (hasHandlerCrashed(card) && payment.refundId) {
    sentences.push(`${found}. The seat was gone, so ${finisher} made the refund ${shortId(payment.refundId)}.`);
  }
  if (card.compare) sentences.push("There is nothing to compare, because an order cannot run without the layer.");
  return sentences;
}

/**
 * @param {Card} card
 * @returns {Sentence[]}
 */
function aboutPresses(card) {
  if (card.presses < 2 || card.button !== card.payment.button) return [];
  return [`Your ${card.presses} presses were one payment with one key.`];
}

/**
 * @param {Card} card
 * @returns {boolean} Whether the handler of an order has reported its crash.
 */
function hasHandlerCrashed(card) {
  return isOrder(card.payment) && card.guarded.exchanges.some((exchange) => exchange.status === 500);
}

/**
 * @param {Card} card
 * @returns {boolean} Whether the server agreed to crash, and a request then got no response.
 */
function hasServerCrashed(card) {
  return card.chargesBeforeCrash !== undefined && card.guarded.exchanges.some((exchange) => !exchange.status);
}
