// A guest of the shop in tests/integrations/ecosystem/forms/history.rs adds tea, milk and tea in Chromium, and goes back each time.

import assert from "node:assert/strict";

import { launch } from "../page/chromium.mjs";

const shop = process.argv[2];
// Playwright turns off the cache in which browsers keep whole pages, and they do not always have a page there.
for (const ignoreDefaultArgs of [[], ["--disable-back-forward-cache"]]) {
  const browser = await launch({ ignoreDefaultArgs });
  try {
    await fetch(`${shop}/kept`, { method: "DELETE" });
    for (const [list, cartPage, expected] of [
      ["list", "/cart", "tea.milk."],
      ["list/no-store", "/cart", "tea.milk.tea."],
      ["list/script", "/kept", "tea.milk.tea."],
    ]) {
      const context = await browser.newContext();
      const page = await context.newPage();
      // Playwright gets no events for a page from that cache, so this asks the page itself.
      const session = await context.newCDPSession(page);
      const run = async (expression) => (await session.send("Runtime.evaluate", { expression })).result.value;
      const arrive = async (path) => {
        const isThere = `location.pathname == "${path}" && document.readyState == "complete" && !window.isStale`;
        const end = Date.now() + 120_000;
        while (!(await run(isThere).catch(() => false))) {
          assert.ok(Date.now() < end, path);
          await new Promise((resolve) => setTimeout(resolve, 10));
        }
      };
      await page.goto(`${shop}/${list}`);
      let cart;
      for (const item of ["tea", "milk", "tea"]) {
        if (list === "list/script") await run("window.isStale = true");
        await run(`setTimeout(() => document.getElementById("${item}").click())`);
        await arrive(cartPage);
        cart = await run("document.body.textContent");
        await run("setTimeout(() => history.back())");
        await arrive(`/${list}`);
      }
      assert.equal(cart, expected, `${list} ${ignoreDefaultArgs}`);
      await context.close();
    }
  } finally {
    await browser.close();
  }
}
