// One intention has one key, however it is entered, and a new payment takes a deliberate step.

import assert from "node:assert/strict";
import { test } from "node:test";

import { BOUND, PAYING, on, phone } from "./example.mjs";

const SLOW = ["--delay-ms", "1500"];

for (const button of PAYING) {
  test(`“${button}” has one key through a double click, a later click and a reload`, BOUND, () =>
    on(["--allow-crash"], async (page, server) => {
      await page.button(button).dblclick();
      assert.ok(page.keys.size <= 1, "a double click sends one key");
      await page.idle();
      await page.press(button);
      await page.tab.reload();
      await page.press(button);
      assert.equal(page.keys.size, 1);
      assert.deepEqual(await server.amounts(), button === "Refund it" ? [] : [1999]);
    }),
  );
}

test("a second tap is the same payment, whether it comes at once or after the response", BOUND, () =>
  on(
    [],
    async (page, server) => {
      const { x, y } = await page.middleOf("Pay");
      // The gaps are the visitor's input, and no result depends on their length.
      for (const gap of [0, 80, 250, 700]) {
        await page.tab.touchscreen.tap(x, y);
        await page.tab.waitForTimeout(gap);
      }
      await page.idle();
      await page.tab.touchscreen.tap(x, y);
      await page.idle();
      assert.deepEqual(await server.amounts(), [1999]);
      assert.deepEqual((await page.card()).sums, ["1 charge from 5 requests"]);
    },
    phone(375, 667),
  ),
);

for (const control of ["amount", "pay", "many"]) {
  test(`Enter on the control “${control}” pays once, pressed twice or held`, BOUND, () =>
    on([], async (page, server) => {
      const { keyboard } = page.tab;
      await page.tab.locator(`[name=${control}]`).focus();
      await keyboard.press("Enter");
      await keyboard.press("Enter");
      await page.idle();
      for (let repeat = 0; repeat < 10; repeat += 1) {
        await keyboard.down("Enter");
        await page.idle();
      }
      await keyboard.up("Enter");
      assert.deepEqual(await server.amounts(), [1999]);
      assert.match((await page.card()).text, /Your 3 presses were one payment/);
    }),
  );
}

test("a second click during a slow payment sends the same key", BOUND, () =>
  on(SLOW, async (page, server) => {
    await page.button("Pay").click();
    await page.button("Pay").click();
    await page.idle();
    assert.deepEqual(await server.amounts(), [1999]);
    assert.deepEqual((await page.card()).sums, ["1 charge from 2 requests"]);
  }),
);

test("“New payment”, another amount, another customer and another button each pay again", BOUND, () =>
  on([], async (page, server) => {
    await page.press("Pay");
    assert.match(await page.hint(), /To pay again, press “New payment”/);
    await page.button("New payment").dblclick();
    assert.deepEqual(await server.amounts(), [1999]);
    assert.deepEqual((await page.press("Pay")).sums, ["1 charge from 1 request"]);
    await page.tab.getByLabel("Amount").fill("19,99 €");
    assert.deepEqual((await page.press("Pay")).sums, ["1 charge from 2 requests"], "only the spelling differs");
    await page.tab.getByLabel("Amount").fill("5");
    await page.press("Pay");
    await page.tab.getByLabel("Customer").fill("cus_8");
    await page.press("Pay");
    await page.press("50 at once");
    assert.deepEqual(await server.amounts(), [1999, 1999, 500, 500, 500]);
  }),
);

test("while an outcome is unknown, nothing starts another payment", BOUND, () =>
  on(["--allow-crash"], async (page, server) => {
    await page.context.setOffline(true);
    await page.press("Pay");
    await page.context.setOffline(false);
    await page.tab.getByLabel("Amount").fill("5");
    for (const button of [...PAYING, "New payment"]) {
      await page.button(button).click();
      assert.match(await page.hint(), /No new payment can start/, button);
    }
    await page.tab.reload();
    await page.press("Pay");
    assert.equal(page.keys.size, 1);
    assert.deepEqual(await server.amounts(), [1999]);
  }),
);

test("“Change the amount” sends nothing if the server may not know the key", BOUND, () =>
  on([], async (page, server) => {
    await page.context.setOffline(true);
    await page.press("Pay");
    await page.context.setOffline(false);
    const { sums, text } = await page.press("Change the amount");
    assert.deepEqual(await server.amounts(), []);
    assert.deepEqual(sums, ["Nothing sent"]);
    assert.match(text, /might not know its key[^]+Press “Retry” first/);

    await page.press("Retry");
    await server.kill();
    await server.start([]);
    assert.deepEqual((await page.press("Change the amount")).sums, ["Nothing sent"]);
    assert.deepEqual(await server.amounts(), []);
  }),
);

test("“Pay” after a dropped response sends the same key", BOUND, () =>
  on([], async (page, server) => {
    await page.dropNextResponse();
    await page.press("Pay");
    await page.press("Pay");
    assert.deepEqual(await server.amounts(), [1999]);
  }),
);

for (const storage of ["works", "is blocked"]) {
  test(`a reload during a payment keeps its key and its values, if storage ${storage}`, BOUND, () =>
    on(SLOW, async (page, server) => {
      if (storage === "is blocked") {
        await page.tab.addInitScript(() => {
          Object.defineProperty(window, "sessionStorage", {
            get() {
              throw new DOMException("Access is denied", "SecurityError");
            },
          });
        });
        await page.tab.reload();
      }
      await page.tab.getByLabel("Amount").fill("7.50");
      const sent = page.tab.waitForRequest((request) => request.method() === "POST");
      await page.button("Pay").click();
      await sent;
      await page.tab.reload();
      assert.ok(await page.button("Retry").isEnabled());
      await page.press("Retry");
      await page.press("Pay");
      await page.tab.locator("#cards b", { hasText: "1 charge" }).waitFor();
      assert.equal(page.keys.size, 1);
      assert.deepEqual(await server.amounts(), [750]);
    }),
  );
}
