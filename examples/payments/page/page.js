// The buttons, and the ledger. What one press of a button did is shown by `card.js`.

import { Card, element } from "./card.js";

const form = document.getElementById("form").elements;
/** The last payment, the last one that was charged, and the card of the last press of "Pay". */
let last, paid, card;

/** The payment in the form, with a new key. All of its requests carry the same key. */
function readPayment() {
  const bytes = crypto.getRandomValues(new Uint8Array(8));
  const key = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
  return { key, amount: Math.round(form.amount.valueAsNumber * 100), customer: form.customer.value };
}

/** A new payment that "Retry" can send again. */
function newPayment() {
  last = readPayment();
  form.retry.disabled = form.change.disabled = false;
  return last;
}

const actions = {
  async pay(event) {
    // The second click of a double click belongs to the same payment, so it sends the same key.
    if (event.detail < 2 || !card) {
      card = new Card("Pay", form.compare.checked);
      newPayment();
    }
    const [mine, shown] = [last, card];
    const { charge, status, detail } = await shown.send(mine);
    if (charge) paid = mine;
    await end(
      shown,
      shown.sent > 1 && "Both clicks sent the same key, because it belongs to the payment.",
      !status && "Was the charge made? You cannot know. Retry: that is safe.",
      status === 400 && detail,
    );
  },

  async many() {
    const card = new Card("50 at once", form.compare.checked);
    const mine = newPayment();
    const responses = await Promise.all(Array.from({ length: 50 }, () => card.send(mine, { delay: 40 })));
    if (responses.some(({ charge }) => charge)) paid = mine;
    await end(card);
  },

  async retry() {
    const card = new Card("Retry", form.compare.checked);
    const { kind } = await card.send(last);
    await end(card, kind === "replayed" && "The layer sent the first response again. The handler did not run.");
  },

  async change() {
    const card = new Card("Change the amount", form.compare.checked);
    const { status } = await card.send({ ...last, amount: last.amount + 1000 });
    await end(card, status === 400 && "A key belongs to one request. Another amount needs a new key.");
  },

  async hangup() {
    const card = new Card("Hang up");
    const mine = newPayment();
    await card.send(mine, { delay: 2000, signal: AbortSignal.timeout(700) });
    const { charge } = await card.sendUntilDone(mine);
    if (charge) paid = mine;
    await end(card, charge && "The charge continued without you, and the retry got its response.");
  },

  async crash() {
    const card = new Card("Crash the server");
    const before = paid;
    await fetch("crash", { method: "POST", headers: { "Demo-Crash": "yes" } }).catch(() => {});
    const mine = newPayment();
    await card.send(mine, { delay: 5000 });
    card.say(
      "The server crashed during the charge. A key that outlives the crash is blocked for 30 s, or for --lease-ms.",
    );
    const { charge, attempt, isUnknown } = await card.sendUntilDone(mine);
    const again = before && (await card.sendUntilDone(before));
    if (charge) paid = mine;
    await end(
      card,
      "The server crashed during the charge, and started again.",
      isUnknown && "In plain mode, the layer cannot tell whether the card was charged, so it rejects the retry.",
      attempt > 1 && `The store still had the key, so the handler saw that this was attempt ${attempt}.`,
      attempt === 1 && "The keys were in memory and are lost. To keep them, add --store sqlite:payments.db",
      again?.kind === "replayed" && "The payment before the crash was not charged again.",
      again?.kind === "charged" && "The payment before the crash was charged twice.",
    );
  },

  book: () => abandon("Never retry", false),
  refund: () => abandon("Refund it", true),
};

/** Lets an order crash after its charge, and then only watches. */
async function abandon(title, refund) {
  const card = new Card(title, false, "/v1/orders");
  const mine = { ...readPayment(), refund };
  const { status, detail } = await card.send(mine, { crash: true });
  if (status !== 500) return end(card, detail);
  const crashed = "The card was charged, and the handler crashed before it booked the charge. Nobody retries.";
  card.headline("Charged, not booked");
  card.say(crashed, "The layer waits a few seconds for a retry…");
  const { state, response } = await outcomeOf(mine);
  if (!state) return end(card, crashed, "The order was not recovered. Keys in memory are lost if the server stops.");
  const isBooked = state === "booked";
  card.headline(isBooked ? "Booked" : response.refund ? "Refunded" : "No new charge");
  await end(
    card,
    crashed,
    isBooked && `The layer found the partially completed order, and its recovery booked ${response.id.slice(0, 11)}.`,
    response.refund && `The layer found the partially completed order. The seat was gone, so its recovery made the refund ${response.refund.slice(0, 11)}.`,
  );
}

/** Waits, for a minute at most, until an order has a stored response. */
async function outcomeOf({ key }) {
  for (const deadline = performance.now() + 60_000; performance.now() < deadline; ) {
    await new Promise((done) => setTimeout(done, 500));
    const order = await fetch(`v1/orders/${key}`).then((response) => response.json()).catch(() => ({}));
    if (order.response || order.status === 404) return order;
  }
  return {};
}

async function end(card, ...words) {
  await refresh();
  card.end(...words);
}

for (const [name, action] of Object.entries(actions)) {
  form[name].addEventListener("click", (event) => {
    event.preventDefault();
    if (form.amount.reportValidity()) action(event);
  });
}

/** How many charges are shown. */
const SHOWN = 10;

let reading = Promise.resolve();

/** Reads the ledger, one time after the other, so that an old list never replaces a newer one. */
const refresh = () => (reading = reading.then(readLedger));

async function readLedger() {
  const down = document.getElementById("down");
  try {
    const response = await fetch("v1/charges");
    if (response.ok) showLedger(await response.json());
    down.hidden = response.ok;
  } catch {
    down.hidden = false;
  }
}

function showLedger(charges) {
  const row = ({ id, amount, currency, customer_id, attempt }) =>
    element("tr", {}, [
      element("td", {}, element("code", { title: id }, id.slice(0, 11))),
      element("td", {}, `${(amount / 100).toFixed(2)} ${currency}`),
      element("td", {}, customer_id),
      element("td", {}, attempt ? `attempt ${attempt}` : "none"),
    ]);
  const older = charges.length - SHOWN;
  document.getElementById("charges").replaceChildren(...charges.slice(-SHOWN).reverse().map(row));
  document.getElementById("total").textContent = charges.length === 1 ? "1 charge" : `${charges.length} charges`;
  document.getElementById("older").hidden = older <= 0;
  document.getElementById("older").textContent = `and ${older} older`;
}

(async function watch() {
  if (!document.hidden) await refresh();
  setTimeout(watch, 1000);
})();
