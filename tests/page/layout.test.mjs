// No control moves under a finger, and the result and the ledger are in view without scrolling.

import assert from "node:assert/strict";
import { test } from "node:test";

import { BOUND, on, phone } from "./example.mjs";

/** Runs in the page, and notes the positions of the form's controls in every frame. */
function recordPositions() {
  window.positions = new Set();
  const record = () => {
    const boxes = Array.from(document.forms[0].elements, (control) => control.getBoundingClientRect());
    window.positions.add(JSON.stringify(boxes));
    requestAnimationFrame(record);
  };
  record();
}

/**
 * Runs in the page.
 * @param {string} selector
 * @returns {boolean} Whether the first such element is on the screen, and neither covered nor cut off.
 */
function isInView(selector) {
  const target = document.querySelector(selector);
  const { left, top, bottom } = target.getBoundingClientRect();
  return [top + 2, bottom - 2].every((y) => target.contains(document.elementFromPoint(left + 2, y)));
}

const phones = [phone(390, 720), phone(393, 659), phone(375, 667), phone(360, 640)];
const tablets = [phone(820, 1180), phone(1280, 720)];
for (const screen of [...phones, ...tablets]) {
  const { width, height } = screen.viewport;
  test(`at ${width}x${height}, no control moves, and the result and the ledger are in view`, BOUND, () =>
    on(
      [],
      async (page, server) => {
        const { tab } = page;
        const tap = async (button) => {
          await page.button(button).tap();
          await page.idle();
          assert.equal(await tab.evaluate(() => window.positions.size), 1, `“${button}” moves nothing`);
          const isHintCutOff = await tab.locator("#hint").evaluate((hint) => hint.scrollHeight > hint.clientHeight);
          assert.ok(!isHintCutOff, await page.hint());
        };
        await tab.evaluate(recordPositions);
        await tap("Pay");
        for (const selector of ["#cards .sum", "#cards .words p", "#total", "#charges tr"]) {
          assert.ok(await tab.evaluate(isInView, selector), selector);
        }

        await tab.getByRole("switch").tap();
        await tab.getByLabel("Customer").fill("W".repeat(64));
        for (const button of ["50 at once", "Retry", "Change the amount", "Crash the server", "New payment"]) {
          await tap(button);
          assert.ok(await tab.evaluate(isInView, "#cards .sum"), button);
          assert.ok(await tab.evaluate(isInView, "#total"), button);
        }
        await tab.getByLabel("Customer").fill("Ж".repeat(40));
        await tap("Pay");
        await tab.getByLabel("Customer").fill("cus_7");
        await server.kill();
        await tab.getByRole("alert").waitFor();
        await tap("Pay");
        await tap("New payment");
      },
      screen,
    ),
  );
}

test("an open response stays open while more responses arrive", BOUND, () =>
  on([], async (page) => {
    await page.button("Hang up").click();
    await page.tab.getByText("1 × no response").click();
    await page.idle();
    assert.ok(await page.tab.getByText("You hung up.").isVisible());
  }),
);
