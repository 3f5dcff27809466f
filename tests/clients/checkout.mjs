// A guest orders from the shop of tests/integrations/ecosystem/forms.rs in Chromium: with a mistake, and then with a double click.

import assert from "node:assert/strict";

import { launch } from "../page/chromium.mjs";

const PLAIN = "application/x-www-form-urlencoded";

const [shop, preset] = process.argv.slice(2);
// Chromium treats the loopback address like HTTPS, so the shop gets a second name.
const browser = await launch({ args: ["--host-resolver-rules=MAP shop.test 127.0.0.1", "--no-proxy-server"] });
let submissions = 0;

async function visit(enctype) {
  const context = await browser.newContext();
  context.setDefaultTimeout(120_000);
  const page = await context.newPage();
  const shows = (text) => page.getByRole("heading", { name: text }).waitFor();
  const fill = async (item) => {
    await page.fill("[name=item]", item);
    await page.setInputFiles("[name=photo]", { name: "Müller.txt", mimeType: "text/plain", buffer: Buffer.from("hi") });
    await page.evaluate((enctype) => (document.forms[0].enctype = enctype), enctype);
  };
  return { page, shows, fill };
}

// Returns to the first page of a visit, and returns its key.
async function goBack({ page, shows }) {
  const session = await page.context().newCDPSession(page);
  const { entries } = await session.send("Page.getNavigationHistory");
  const form = entries.find((entry) => entry.url.includes("/checkout"));
  await session.send("Page.navigateToHistoryEntry", { entryId: form.id });
  await shows("Checkout");
  return page.inputValue("[name=key]");
}

try {
  const guests = [];
  for (const [index, [enctype, change]] of [
    [PLAIN, "nothing"],
    ["multipart/form-data", "nothing"],
    [PLAIN, "token"],
    [PLAIN, "coordinates"],
    [PLAIN, "amount"],
    [PLAIN, "button"],
    [PLAIN, "path"],
  ].entries()) {
    const order = index + 1;
    const { page, shows, fill } = await visit(enctype);

    await page.goto(`${shop}/checkout${change === "nothing" ? "" : "?from=cart"}`);
    const key = await page.inputValue("[name=key]");
    await fill("coffee");
    await page.click("button");
    await shows("we only sell tea");
    assert.equal(await page.inputValue("[name=key]"), key);

    // The second click comes while the order is running, and the order ends after that request has arrived.
    await fill("tea");
    await page.evaluate(
      ([order, change]) => {
        const form = document.forms[0];
        form.insertAdjacentHTML("beforeend", '<input type="hidden" name="card"><input type="image" name="pay" alt="Pay">');
        const image = form.lastElementChild;
        form.insertAdjacentHTML("beforeend", '<input name="amount"><button id="button" name="express">Express</button>');
        form.insertAdjacentHTML("beforeend", '<button id="path" formaction="/gift">Send as a gift</button>');
        const click = (number) => {
          const otherButton = document.getElementById(change);
          if (otherButton && number === 2) return otherButton.click();
          if (change === "amount") form.amount.value = number;
          if (change === "token") form.card.value = `token-${number}`;
          if (change !== "coordinates") return document.querySelector("button").click();
          const { x, y } = image.getBoundingClientRect();
          image.dispatchEvent(new MouseEvent("click", { bubbles: true, clientX: x + 3 * number, clientY: y + 3 }));
        };
        fetch(`/running/${order}`).then(() => click(2));
        setTimeout(() => click(1));
      },
      [order, change],
    );
    submissions += 3;
    await fetch(`${shop}/finish/${submissions}`, { signal: AbortSignal.timeout(120_000) });
    if (change === "path" || (preset === "strict_form" && change !== "nothing")) {
      await shows("This form was already submitted");
      await page.getByRole("link").click();
    }
    await shows(`Your order ${order}`);
    assert.equal(await page.evaluate(() => document.cookie), `receipt=${order}`);
    guests.push({ page, shows, fill, key });
  }

  // The same key with other content, as from a tab that was left open for longer than a double click takes.
  await new Promise((resolve) => setTimeout(resolve, 2100));
  const { page, shows, fill, key } = guests[0];
  await page.goto(`${shop}/checkout`);
  await page.evaluate((key) => (document.forms[0].key.value = key), key);
  await fill("coffee");
  await page.click("button");
  await shows("This form was already submitted");
  await page.getByRole("link").click();
  await shows("Your order 1");

  // A successful POST removes the page at its own URL from the cache, so Back loads that page with a new key.
  assert.notEqual(await goBack(guests[1]), guests[1].key);
  // Any other page keeps its key, so a change there is rejected.
  const back = guests[2];
  assert.equal(await goBack(back), back.key);
  await back.fill("more tea");
  await back.page.click("button");
  await back.shows("This form was already submitted");

  const plain = await visit(PLAIN);
  await plain.page.goto(`http://shop.test:${new URL(shop).port}/checkout`);
  await plain.fill("tea");
  await plain.page.click("button");
  await plain.page.getByText("without HTTPS").waitFor();
} finally {
  await browser.close();
}
