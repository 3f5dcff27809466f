// An amount and a customer are read as people type them, or refused with the cause.

import assert from "node:assert/strict";
import { test } from "node:test";

import { BOUND, on } from "./example.mjs";

/** What people type for each amount in cents. */
const AMOUNTS = new Map([
  [1999, ["19,99", "19.99", " 19.99 ", "€19.99", "19,99\u00a0€", "EUR 19.99", "19.99eur", "+19.99", "019.99"]],
  [1234, ["１２．３４", "１２，３４", "１２。３４", "١٢٫٣٤", "۱۲.۳۴", "\u200e12.34\u200b"]],
  [50, ["0,50", ".5", ",50"]],
  [1990, ["19.9", "19,9"]],
  [1900, ["19", "19.", "19,-", "19 euros"]],
  [199_900, ["1 999,00", "1,999.00", "1.999,00", "1\u202f999", "1’999.00", "1999"]],
  [100_000_000, ["1,000,000", "1.000.000"]],
  [4_294_967_295, ["42,949,672.95"]],
]);

/** What the page must refuse, for each cause. */
const BAD_AMOUNTS = new Map([
  [/contains “O”/, ["1O0"]],
  [/contains “.”, which is not a digit/u, ["12abc", "1e3", "0x10", "19²", "1½", "19€99", "5%", "10-20", "😀"]],
  [/is ambiguous/, ["1,999", "1.999", "19.990 €"]],
  [/more than two decimals/, ["0.999", "1999.999", "1,999.999", "1.2345"]],
  [/separator in the amount is misplaced/, ["19 99", "1,99,9", "1.2.3", "19..99", "1,9.99", "1.999,000.00", "."]],
  [/too large/, ["42,949,672.96", "9".repeat(400)]],
  [/Enter an amount/, ["", "  ", "€"]],
  [/is zero/, ["0", "0,00"]],
  [/is negative/, ["-5", "−5", "€-5", "-€5", "5-", "(5.00)"]],
  [/another currency/, ["$19.99", "19.99 £"]],
]);

const BAD_CUSTOMERS = new Map([
  [/is blank/, ["", " ", "\u3000\u00a0", "\u200b"]],
  [/too long: 65 bytes, and the limit is 64\.$/, ["x".repeat(65)]],
  [/too long: 80 bytes.+takes 2 to 4 bytes/, ["Ж".repeat(40)]],
  [/control character/, ["Anna\tBert"]],
]);

/**
 * Replaces a field's text as a paste does.
 * @param {import("./example.mjs").Page} page
 * @param {string} label
 * @param {string} text
 */
async function enter(page, label, text) {
  await page.tab.getByLabel(label).fill("");
  await page.tab.keyboard.insertText(text);
}

test("an amount is charged as it was meant, and the card shows it", BOUND, () =>
  on([], async (page, server) => {
    for (const [cents, spellings] of AMOUNTS) {
      for (const typed of spellings) {
        await enter(page, "Amount", typed);
        await page.tab.keyboard.press("Enter");
        const { text } = await page.card();
        assert.equal((await server.amounts()).at(-1), cents, typed);
        assert.ok(text.includes(`1 charge for this key: ${(cents / 100).toFixed(2)} EUR`), text);
        assert.equal(await page.tab.getByLabel("Amount").getAttribute("aria-invalid"), "false", typed);
      }
    }
    assert.deepEqual(await server.amounts(), [...AMOUNTS.keys()]);
  }),
);

for (const [label, refusals] of Object.entries({ Amount: BAD_AMOUNTS, Customer: BAD_CUSTOMERS })) {
  test(`the field “${label}” names the cause of a refusal, and nothing is sent`, BOUND, () =>
    on([], async (page) => {
      for (const [cause, spellings] of refusals) {
        for (const typed of spellings) {
          await enter(page, label, typed);
          await page.tab.keyboard.press("Enter");
          await page.idle();
          assert.equal(page.keys.size, 0, typed);
          assert.match(await page.hint(), cause, typed);
          assert.equal(await page.tab.getByLabel(label).getAttribute("aria-invalid"), "true", typed);
        }
      }
    }),
  );
}

test("a customer in any script is charged without the spaces around it", BOUND, () =>
  on([], async (page, server) => {
    for (const customer of ["Ж".repeat(32), "李 明", "محمد", "Zoë 👩‍💻", "<b>&amp;"]) {
      await enter(page, "Customer", ` ${customer}\u00a0`);
      const { text } = await page.press("Pay");
      assert.equal((await server.ledger()).at(-1)?.customer_id, customer);
      assert.ok(text.includes(`for ${customer}`), text);
    }
  }),
);

test("“Retry” and “Change the amount” do not read the form", BOUND, () =>
  on([], async (page) => {
    await enter(page, "Amount", "42949672.95");
    await page.press("Pay");
    await enter(page, "Amount", "");
    assert.match((await page.press("Retry")).text, /201 same response again/);
    assert.match((await page.press("Change the amount")).text, /42949662\.95 EUR[^]+a key belongs to one request/);
  }),
);
