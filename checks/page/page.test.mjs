// Presses every button of the payments page in a real browser, and compares what it says with the ledger.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { promisify } from "node:util";

import { Page, Server, launch } from "./example.mjs";

const BOUND = { timeout: 120_000 };
const PHONE = { viewport: { width: 360, height: 740 }, colorScheme: "dark", reducedMotion: "reduce" };

let browser, folder;
before(async () => {
  [browser, folder] = await Promise.all([launch(), mkdtemp(join(tmpdir(), "payments-page-"))]);
});
after(async () => {
  await browser?.close();
  await rm(folder, { recursive: true, force: true });
});

/** Runs `check` on a server and a page of its own. */
async function on(options, check, settings) {
  const server = await Server.start(options);
  try {
    const page = await Page.open(browser, server, settings);
    await check(page, server);
    await page.close();
  } finally {
    await server.kill();
  }
}

const stores = [
  ["memory", () => []],
  ["sqlite", () => ["--store", `sqlite:${join(folder, "buttons.db")}`]],
];
for (const [store, options] of stores) {
  test(`every button does what it says, with keys in ${store}`, BOUND, () =>
    on(options(), async (page, server) => {
      assert.ok((await page.button("Retry").isDisabled()) && (await page.button("Change").isDisabled()));
      assert.deepEqual((await page.press("Pay")).sums, ["1 charge from 1 request"]);
      const [charge] = await server.ledger();
      assert.equal((await page.rows())[0], `${charge.id.slice(0, 11)} 19.99 EUR cus_7 attempt 1`);

      const retry = await page.press("Retry");
      assert.deepEqual(retry.sums, ["No new charge from 1 request"]);
      assert.match(retry.text, /1 × 201 same response again/);

      const other = await page.press("Change the amount");
      assert.deepEqual(other.sums, ["No new charge from 1 request"]);
      assert.match(other.text, /1 × 400 rejected/);
      assert.deepEqual(await server.ledger(), [charge]);

      const many = await page.press("50 at once");
      assert.deepEqual(many.sums, ["1 charge from 50 requests"]);
      assert.match(many.text, /1 × 201 charged/);
      assert.equal((await server.ledger()).length, 2);

      const hungUp = await page.press("Hang up");
      assert.match(hungUp.sums[0], /^1 charge from \d+ requests$/);
      assert.match(hungUp.text, /1 × no response[^]+1 × 201 same response again[^]+The charge continued without you/);
      assert.equal((await server.ledger()).length, 3);
      assert.equal((await page.rows()).length, 3);

      await page.markOld();
      await page.button("Never retry").click();
      await page.tab.getByText("Charged, not booked").waitFor();
      const booked = await page.card();
      assert.deepEqual(booked.sums, ["Booked from 1 request"]);
      const recovered = (await server.ledger())[3].id.slice(0, 11);
      assert.match(booked.text, new RegExp(`1 × 500 interrupted[^]+its recovery booked ${recovered}`));
      assert.equal((await page.rows())[0], `${recovered} 19.99 EUR cus_7 attempt 2`);

      const refunded = await page.press("Refund it");
      assert.deepEqual(refunded.sums, ["Refunded from 1 request"]);
      assert.match(refunded.text, /its recovery made the refund re_/);
      assert.equal((await server.ledger()).length, 4);

      assert.ok(await page.button("Crash the server").isDisabled());
      assert.match(await page.button("Crash the server").innerText(), /Off\. Start the server with -- --allow-crash/);
    }),
  );
}

test("a double click pays once, and twice without the layer", BOUND, () =>
  on([], async (page, server) => {
    await page.button("Pay").dblclick();
    const double = page.tab.locator("#cards").getByText("Both clicks sent the same key");
    await double.waitFor();
    assert.deepEqual((await page.card()).sums, ["1 charge from 2 requests"]);
    assert.equal((await server.ledger()).length, 1);

    await page.tab.getByRole("switch").check();
    await page.markOld();
    await page.button("Pay").dblclick();
    await page.tab.locator("#cards > li:first-child").getByText("Both clicks sent the same key").waitFor();
    assert.deepEqual((await page.card()).sums, ["1 charge from 2 requests", "2 charges from 2 requests"]);
    assert.equal((await server.ledger()).length, 4);

    const many = await page.press("50 at once");
    assert.deepEqual(many.sums, ["1 charge from 50 requests", "50 charges from 50 requests"]);
    assert.equal((await server.ledger()).length, 55);
  }),
);

test("a response can be read as it came, and its request pasted into a shell", BOUND, () =>
  on(
    [],
    async (page, server) => {
      await page.tab.getByLabel("Customer").fill("O'Neill");
      await page.press("Pay");
      await page.tab.getByText("1 × 201 charged").click();
      const [request, response] = await page.tab.locator("#cards pre").allTextContents();
      assert.match(request, /^POST \/v1\/charges HTTP\/1\.1\n[^]+Idempotency-Key: \w{16}\n\n\{"amount":1999/);
      assert.match(response, /^HTTP\/1\.1 201 Created\n[^]+\n\n\{"id":"ch_/);
      await page.tab.getByRole("button", { name: "Copy as curl" }).click();
      await page.tab.getByText("Copied").waitFor();
      const command = await page.tab.evaluate(() => navigator.clipboard.readText());
      const { stdout } = await promisify(execFile)("sh", ["-c", command]);
      assert.match(stdout, /idempotent-replayed: true/);
      assert.equal(stdout.split("\r\n\r\n")[1], response.split("\n\n")[1]);
      assert.equal((await server.ledger()).length, 1);
    },
    { permissions: ["clipboard-read", "clipboard-write"] },
  ),
);

test("a crash forgets keys in memory, and the page says that somebody paid twice", BOUND, () =>
  on(["--allow-crash"], async (page, server) => {
    await page.press("Pay");
    const { sums, text } = await page.press("Crash the server");
    assert.match(sums[0], /^2 charges from \d+ requests$/);
    assert.match(text, /The keys were in memory and are lost[^]+The payment before the crash was charged twice/);
    assert.equal((await server.ledger()).length, 2);
  }),
);

test("a crash blocks a key in sqlite for its lease, then its retry is attempt 2 and nobody pays twice", BOUND, () =>
  on(["--allow-crash", "--lease-ms", "3000", "--store", `sqlite:${join(folder, "crash.db")}`], async (page, server) => {
    await page.press("Pay");
    const [paid] = await server.ledger();
    const { sums, text } = await page.press("Crash the server");
    assert.match(sums[0], /^1 charge from \d+ requests$/);
    assert.match(text, /no response[^]+this was attempt 2[^]+The payment before the crash was not charged again/);
    const ledger = await server.ledger();
    assert.deepEqual(ledger[0], paid);
    assert.deepEqual(
      ledger.map((charge) => charge.attempt),
      [1, 2],
    );
    assert.match((await page.press("Retry")).text, /201 same response again/);
  }),
);

test("where retries wait, all of them get the first response", BOUND, () =>
  on(["--delay-ms", "300", "--wait-ms", "10000"], async (page, server) => {
    assert.match((await page.press("50 at once")).text, /1 charge[^]+1 × 201 charged[^]+49 × 201 same response again/);
    assert.equal((await page.press("Hang up")).sums[0], "1 charge from 2 requests");
    assert.equal((await server.ledger()).length, 2);
  }),
);

test("a server that is gone is told, and used again when it is back", BOUND, () =>
  on([], async (page, server) => {
    const down = page.tab.getByRole("alert");
    await server.kill();
    await down.waitFor();
    assert.equal(await down.textContent(), "The server cannot be reached. Trying again every second.");
    const lost = await page.press("Pay");
    assert.match(lost.text, /1 × no response[^]+Retry: that is safe/);
    const next = await Server.start([], server.address);
    try {
      await down.waitFor({ state: "hidden" });
      assert.deepEqual((await page.press("Retry")).sums, ["1 charge from 1 request"]);
      assert.equal((await next.ledger()).length, 1);
    } finally {
      await next.kill();
    }
  }),
);

test("a page that nobody sees leaves the server in peace", BOUND, () =>
  on([], async ({ tab }) => {
    const show = (isShown) =>
      tab.evaluate((hidden) => {
        Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
      }, !isShown);
    await tab.clock.install();
    await tab.reload({ waitUntil: "networkidle" });
    let asked = 0;
    tab.on("request", () => (asked += 1));
    await show(false);
    await tab.clock.runFor(60_000);
    assert.equal(asked, 0);
    await Promise.all([tab.waitForRequest(/charges$/), show(true)]);
  }),
);

test("on a phone, by keyboard alone, hostile input stays text and nothing is cut off", BOUND, () =>
  on(
    [],
    async (page, server) => {
      const customer = "<img/src=x/onerror=alert(1)>".padEnd(64, "x");
      await page.tab.keyboard.press("Tab");
      await page.tab.keyboard.type("999999.99");
      await page.tab.keyboard.press("Tab");
      await page.tab.keyboard.type(customer);
      await page.tab.keyboard.press("Enter");
      assert.deepEqual((await page.card()).sums, ["1 charge from 1 request"]);
      assert.equal((await server.ledger())[0].customer_id, customer);
      assert.ok((await page.rows())[0].includes(customer));

      await page.tab.getByRole("switch").check();
      for (const button of ["50 at once", "Retry", "Change the amount", "Hang up"]) await page.press(button);
      await page.tab.getByLabel("Customer").fill("");
      const refused = await page.press("Pay");
      assert.match(refused.text, /400 rejected[^]+Send JSON with an amount in cents, .+ and a customer_id/);
      const [width, needed] = await page.tab.evaluate(() => [innerWidth, document.documentElement.scrollWidth]);
      assert.equal(needed, width);
    },
    PHONE,
  ),
);
