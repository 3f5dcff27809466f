// Each headline says what the ledger shows, also after lost responses and crashes, and advised commands work.

import assert from "node:assert/strict";
import { test } from "node:test";

import { BOUND, on } from "./example.mjs";

const SQLITE = ["--store", "sqlite:payments.db"];
const CRASHES = ["--allow-crash", "--lease-ms", "3000"];

/**
 * @param {import("./example.mjs").Page} page
 * @returns {Promise<string[]>} The headlines of all cards, newest first.
 */
function headlines(page) {
  return page.tab.locator("#cards .sum b").allTextContents();
}

/**
 * Stops the server and runs the command in a text. The binary under test stands for `cargo run`, so the command's
 * features are checked separately.
 * @param {import("./example.mjs").Server} server
 * @param {string} text
 */
async function followAdvice(server, text) {
  const command = text.match(/cargo run --example payments(?<features> --features \w+)? -- (?<options>.+)/);
  assert.ok(command, `a whole command in: ${text}`);
  const { features, options } = command.groups;
  if (options.includes("sqlite:")) assert.equal(features, " --features sqlite");
  await server.kill();
  await server.start(options.split(" "));
}

test("a dropped response is headed by the charge in the ledger, and its retry by none", BOUND, () =>
  on([], async (page) => {
    await page.dropNextResponse();
    const { sums, text } = await page.press("Pay");
    assert.deepEqual(sums, ["1 charge from 1 request"]);
    assert.match(text, /19\.99 EUR\.\s+No response came/);
    assert.deepEqual((await page.press("Retry")).sums, ["No new charge from 1 request"]);
  }),
);

test("without the ledger an outcome is unknown, until the ledger is back", BOUND, () =>
  on([], async (page) => {
    const showLedger = await page.hideLedger();
    await page.dropNextResponse();
    assert.deepEqual((await page.press("Pay")).sums, ["Outcome unknown from 1 request"]);
    await page.press("Retry");
    showLedger();
    await page.tab.getByRole("alert").waitFor({ state: "hidden" });
    assert.deepEqual(await headlines(page), ["No new charge", "1 charge"]);
  }),
);

test("a request that is lost on its way has an unknown outcome, until a retry makes the charge", BOUND, () =>
  on([], async (page, server) => {
    await page.tab.route("**/v1/charges", (route) =>
      route.request().method() === "POST" ? route.abort() : route.fallback(),
    );
    assert.deepEqual((await page.press("Pay")).sums, ["Outcome unknown from 1 request"]);
    await page.tab.unrouteAll();
    await page.press("Retry");
    assert.deepEqual(await headlines(page), ["1 charge", "No new charge"]);
    assert.deepEqual(await server.amounts(), [1999]);
  }),
);

for (const [profile, status] of Object.entries({ ietf: 422, stripe: 400 })) {
  test(`the ${profile} profile's rejection of another amount is explained`, BOUND, () =>
    on(["--profile", profile], async (page, server) => {
      await page.press("Pay");
      const { sums, text } = await page.press("Change the amount");
      assert.deepEqual(sums, ["No new charge from 1 request"]);
      assert.match(text, new RegExp(`${status} rejected[^]+Another amount needs a new key`));
      assert.match(text, /29\.99 EUR for cus_7[^]+1 charge for this key: 19\.99 EUR/);
      assert.match((await page.press("Hang up")).text, /409 still running[^]+The charge continued without you/);
      assert.deepEqual(await server.amounts(), [1999, 1999]);
    }),
  );
}

test("“Hang up” compares, and each lane is headed by its charges in the ledger", BOUND, () =>
  on([], async (page, server) => {
    await page.tab.getByRole("switch").check();
    await page.press("Hang up");
    const unguarded = (await server.ledger()).filter((charge) => charge.attempt === null);
    assert.ok(unguarded.length > 0);
    assert.deepEqual((await headlines(page)).map(parseFloat), [1, unguarded.length]);
  }),
);

test("a crash wipes a ledger in memory, the page says so, and its advice prevents that", BOUND, () =>
  on(["--allow-crash"], async (page, server) => {
    await page.press("Pay");
    await page.tab.getByLabel("Customer").fill("cus_8");
    const { text } = await page.press("Crash the server");
    assert.deepEqual(await headlines(page), ["1 charge", "Gone from the ledger"]);
    assert.deepEqual(await server.amounts(), [1999]);
    assert.match(text, /was wiped\. It lost 1 earlier charge[^]+Keys in memory are lost/);

    await followAdvice(server, text);
    await page.press("Pay");
    assert.match((await page.press("Crash the server")).text, /kept its 1 earlier charge[^]+attempt 2/);
  }),
);

test("the command for allowing crashes allows them", BOUND, () =>
  on([], async (page, server) => {
    await page.button("Crash the server").click({ force: true });
    await followAdvice(server, await page.tab.locator("#form").innerText());
    await page.tab.reload();
    assert.match((await page.press("Crash the server")).text, /1 charge[^]+The server crashed/);
  }),
);

test("a crash blocks a key in sqlite for its lease, then its retry is attempt 2 and nobody pays twice", BOUND, () =>
  on([...CRASHES, ...SQLITE], async (page, server) => {
    await page.press("Pay");
    const [paid] = await server.ledger();
    const { text } = await page.press("Crash the server");
    assert.deepEqual(await headlines(page), ["1 charge", "1 charge"]);
    assert.match(text, /no response[^]+The ledger kept its 1 earlier charge[^]+this was attempt 2/);
    const ledger = await server.ledger();
    assert.deepEqual(ledger[0], paid);
    assert.deepEqual(
      ledger.map((charge) => charge.attempt),
      [1, 2],
    );
    assert.match((await page.press("Retry")).text, /201 same response again/);
  }),
);

test("a retry that plain mode blocks is explained, and a new payment can follow", BOUND, () =>
  on([...CRASHES, ...SQLITE, "--plain"], async (page, server) => {
    const { text } = await page.press("Crash the server");
    assert.deepEqual(await headlines(page), ["No charge in the ledger"]);
    assert.match(text, /the layer cannot tell whether the interrupted request charged/);
    await page.press("Pay");
    assert.deepEqual(await server.amounts(), [1999]);
  }),
);

test("a key that is lost while its charge is kept shows up as a second charge", BOUND, () => {
  const options = ["--ledger", "sqlite:ledger.db"];
  return on(options, async (page, server) => {
    await page.press("Pay");
    await server.kill();
    await server.start(options);
    const { text } = await page.press("Retry");
    assert.deepEqual(await server.amounts(), [1999, 1999]);
    assert.match(text, /2 charges for this key[^]+The store had lost the key/);
  });
});

test("a crash that the server never heard of is not reported as one", BOUND, () =>
  on(["--allow-crash"], async (page, server) => {
    await page.tab.route("**/crash", (route) => route.abort());
    const { sums, text } = await page.press("Crash the server");
    assert.doesNotMatch(text, /server crashed/);
    assert.deepEqual(sums, ["Nothing sent"]);
    await page.press("Pay");
    assert.deepEqual(await server.amounts(), [1999]);
  }),
);
