// A guest orders from the shop of tests/ecosystem/forms.rs in Chromium: with a mistake, and then with a double click.

import assert from "node:assert/strict";

import { launch } from "../../page/example.mjs";

const shop = process.argv[2];
const browser = await launch();
try {
  for (const [index, enctype] of ["application/x-www-form-urlencoded", "multipart/form-data"].entries()) {
    const order = index + 1;
    const context = await browser.newContext();
    context.setDefaultTimeout(120_000);
    const page = await context.newPage();
    const shows = (text) => page.getByRole("heading", { name: text }).waitFor();
    const fill = async (item) => {
      await page.fill("[name=item]", item);
      await page.setInputFiles("[name=photo]", { name: "Müller.txt", mimeType: "text/plain", buffer: Buffer.from("hi") });
      await page.evaluate((enctype) => (document.forms[0].enctype = enctype), enctype);
    };

    await page.goto(`${shop}/checkout`);
    const key = await page.inputValue("[name=key]");
    await fill("coffee");
    await page.click("button");
    await shows("we only sell tea");
    assert.equal(await page.inputValue("[name=key]"), key);

    // The second click comes while the order is running, and the order ends after that request has arrived.
    await fill("tea");
    await page.evaluate((order) => {
      const button = document.querySelector("button");
      fetch(`/running/${order}`).then(() => button.click());
      setTimeout(() => button.click());
    }, order);
    await fetch(`${shop}/finish/${4 * index + 3}`, { signal: AbortSignal.timeout(120_000) });
    await shows(`Your order ${order}`);
    assert.equal(await page.evaluate(() => document.cookie), `receipt=${order}`);

    // The same key with other content, as from a tab that was left open.
    await page.goto(`${shop}/checkout`);
    await page.evaluate((key) => (document.forms[0].key.value = key), key);
    await fill("coffee");
    await page.click("button");
    await shows("This form was already submitted");
    await context.close();
  }
} finally {
  await browser.close();
}
