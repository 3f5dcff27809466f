// Presses every button of the payments page in a real browser, and compares what it says with the ledger.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";

import { BOUND, on } from "./example.mjs";

const PHONE = { viewport: { width: 360, height: 740 }, colorScheme: "dark", reducedMotion: "reduce" };

const CUSTOMER = `O'Neill "$HOME" \`id\` \\n! Ж 李`;

const stores = [
  ["memory", []],
  ["sqlite", ["--store", "sqlite:payments.db"]],
];
for (const [store, options] of stores) {
  test(`every button does what it says, with keys in ${store}`, BOUND, () =>
    on(options, async (page, server) => {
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

      await page.button("Never retry").click();
      await page.tab.getByText("Not booked yet").waitFor();
      const booked = await page.card();
      assert.deepEqual(booked.sums, ["Booked from 1 request"]);
      const recovered = (await server.ledger())[3].id.slice(0, 11);
      assert.match(booked.text, new RegExp(`1 × 500 interrupted[^]+its recovery booked ${recovered}`));
      assert.equal((await page.rows())[0], `${recovered} 19.99 EUR cus_7 attempt 2`);

      const refunded = await page.press("Refund it");
      assert.deepEqual(refunded.sums, ["Refunded from 1 request"]);
      assert.match(refunded.text, /its recovery made the refund re_/);
      assert.equal((await server.ledger()).length, 4);

      await page.button("Crash the server").click();
      assert.match(await page.hint(), /^Crashes are off/);
      assert.equal((await server.ledger()).length, 4);
    }),
  );
}

test("a double click pays once, and twice without the layer", BOUND, () =>
  on([], async (page, server) => {
    await page.button("Pay").dblclick();
    await page.tab.locator("#cards").getByText("Your 2 presses were one payment").waitFor();
    assert.deepEqual((await page.card()).sums, ["1 charge from 2 requests"]);
    assert.equal((await server.ledger()).length, 1);

    await page.tab.getByRole("switch").check();
    await page.button("New payment").click();
    await page.button("Pay").dblclick();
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
      await page.tab.getByLabel("Customer").fill(CUSTOMER);
      await page.press("Pay");
      await page.tab.getByText("1 × 201 charged").click();
      const [request, response] = await page.tab.locator("#cards pre").allTextContents();
      assert.match(request, /^POST \/v1\/charges HTTP\/1\.1\n[^]+Idempotency-Key: \w{16}\n\n\{"amount":1999/);
      assert.match(response, /^HTTP\/1\.1 201 Created\n[^]+\n\n\{"id":"ch_/);
      await page.button("Copy as curl").press("Enter");
      await page.tab.getByText("Copied").waitFor();
      await page.tab.waitForResponse(/charges$/);
      assert.ok(await page.tab.evaluate(() => document.activeElement.matches("details button")), "it keeps the focus");
      const command = await page.tab.evaluate(() => navigator.clipboard.readText());
      const { stdout } = await promisify(execFile)("sh", ["-c", command]);
      assert.match(stdout, /idempotent-replayed: true/);
      assert.equal(stdout.split("\r\n\r\n")[1], response.split("\n\n")[1]);
      const customers = (await server.ledger()).map((charge) => charge.customer_id);
      assert.deepEqual(customers, [CUSTOMER]);
    },
    { permissions: ["clipboard-read", "clipboard-write"] },
  ),
);

test("where retries wait, all of them get the first response", BOUND, () =>
  on(["--delay-ms", "300", "--wait-ms", "10000"], async (page, server) => {
    assert.match((await page.press("50 at once")).text, /1 charge[^]+49 × 201 same response again/);
    assert.match((await page.card()).text, /1 × 201 charged/);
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
    assert.match(lost.text, /Outcome unknown[^]+1 × no response[^]+“Retry” is safe/);
    await server.start([]);
    await down.waitFor({ state: "hidden" });
    assert.deepEqual((await page.press("Retry")).sums, ["1 charge from 1 request"]);
    assert.equal((await server.ledger()).length, 1);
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
      await page.button("Pay").click();
      assert.match(await page.hint(), /The customer is blank/);
      const [width, needed] = await page.tab.evaluate(() => [innerWidth, document.documentElement.scrollWidth]);
      assert.equal(needed, width);
    },
    PHONE,
  ),
);
