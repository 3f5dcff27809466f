// The payments example at work, and its page in a browser, both watched for what must not happen.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { after, before } from "node:test";
import { fileURLToPath } from "node:url";

import { launch } from "./chromium.mjs";

/** `just test` builds this program. */
const PAYMENTS = fileURLToPath(new URL("../../target/debug/payments", import.meta.url));

export const BOUND = { timeout: 120_000 };

/** The buttons that start a payment. */
export const PAYING = ["Pay", "50 at once", "Hang up", "Crash the server", "Never retry", "Refund it"];

/**
 * @param {number} width
 * @param {number} height
 * @returns {object} The settings of a browser with a touch screen.
 */
export const phone = (width, height) => ({ viewport: { width, height }, hasTouch: true, isMobile: true });

let browser;
before(async () => {
  browser = await launch();
});
after(() => browser?.close());

/**
 * Runs `check` on a server and a page of its own. The server's working directory is empty at first.
 * @param {string[]} options
 * @param {(page: Page, server: Server) => Promise<void>} check
 * @param {object} [settings] The browser's settings.
 */
export async function on(options, check, settings) {
  const folder = await mkdtemp(join(tmpdir(), "payments-page-"));
  const server = new Server(folder);
  let page;
  try {
    await server.start(options);
    page = await Page.open(browser, server, settings);
    await check(page, server);
    page.assertNoFaults();
  } finally {
    await page?.context.close();
    await server.kill();
    await rm(folder, { recursive: true, force: true });
  }
}

const running = new Set();
process.on("exit", () => running.forEach((server) => server.kill("SIGKILL")));

export class Server {
  address = "127.0.0.1:0";

  /** @param {string} folder The working directory. */
  constructor(folder) {
    this.folder = folder;
  }

  /**
   * Starts the example on a free port, or on the same port again after `kill`.
   * @param {string[]} options
   */
  async start(options) {
    const settings = { cwd: this.folder, stdio: ["ignore", "pipe", "inherit"] };
    this.process = spawn(PAYMENTS, ["--listen", this.address, ...options], settings);
    running.add(this.process);
    const lines = createInterface({ input: this.process.stdout });
    const [line] = await once(lines, "line");
    this.address = line.replace("listening on http://", "");
    lines.on("line", () => {});
  }

  /** @returns {Promise<number[]>} The amount of each charge in the ledger, in cents. */
  async amounts() {
    return (await this.ledger()).map((charge) => charge.amount);
  }

  async ledger() {
    return (await fetch(`http://${this.address}/v1/charges`, { headers: { Connection: "close" } })).json();
  }

  async kill() {
    running.delete(this.process);
    if (this.process.exitCode !== null || this.process.signalCode !== null) return;
    this.process.kill("SIGKILL");
    await once(this.process, "exit");
  }
}

export class Page {
  #faults = [];
  /** @type {Set<string>} The keys that the page has sent. */
  keys = new Set();

  static async open(browser, server, settings = {}) {
    const page = new Page();
    page.context = await browser.newContext(settings);
    const origin = `http://${server.address}/`;
    page.context.on("request", (request) => {
      if (!request.url().startsWith(origin) && request.url() !== "data:,")
        page.#faults.push(`asked for ${request.url()}`);
      const key = request.headers()["idempotency-key"];
      if (key) page.keys.add(key);
    });
    page.tab = await page.context.newPage();
    page.tab.on("pageerror", (error) => page.#faults.push(`threw ${error}`));
    page.tab.on("console", (message) => {
      // Chromium itself notes each refusal and each lost connection, which are what the page is about.
      const isAnswer =
        message.text().startsWith("Failed to load resource") && /\/(v1\/.+|crash)$/.test(message.location().url);
      if (!isAnswer) page.#faults.push(`printed ${message.text()}`);
    });
    await page.tab.goto(origin);
    return page;
  }

  /** Presses a button, and returns what its card says at the end. */
  async press(name, options) {
    await this.button(name).click(options);
    return this.card();
  }

  button(name) {
    return this.tab.getByRole("button", { name: new RegExp(`^${name}`) });
  }

  /**
   * @param {string} name
   * @returns {Promise<{x: number, y: number}>} The middle of a button on the screen.
   */
  async middleOf(name) {
    await this.button(name).scrollIntoViewIfNeeded();
    const { x, y, width, height } = await this.button(name).boundingBox();
    return { x: x + width / 2, y: y + height / 2 };
  }

  /** Waits until every card has finished. */
  async idle() {
    await this.tab.waitForFunction(() => !document.querySelector("#cards > li:not(.done)"), null, { timeout: 60_000 });
  }

  /** @returns {Promise<string>} The text below the fields. */
  hint() {
    return this.tab.evaluate(() => document.getElementById("hint")?.textContent ?? "");
  }

  /** Lets the server handle the next payment request, and then breaks its connection. */
  async dropNextResponse() {
    let isDropped = false;
    await this.tab.route("**/v1/charges", async (route) => {
      if (isDropped || route.request().method() !== "POST") return route.fallback();
      isDropped = true;
      await route.fetch();
      await route.abort("connectionreset");
    });
  }

  /** @returns {Promise<() => void>} Makes the ledger unreachable for the page, until the result is called. */
  async hideLedger() {
    let isHidden = true;
    await this.tab.route("**/v1/charges", (route) =>
      isHidden && route.request().method() === "GET" ? route.abort() : route.fallback(),
    );
    return () => {
      isHidden = false;
    };
  }

  /** The sums with the layer and, if it was compared, without; and everything that can be read. */
  async card() {
    const card = this.tab.locator("#cards > li:first-child.done");
    await card.waitFor({ timeout: 60_000 });
    const isInView = () => {
      const { top, bottom } = document.querySelector("#cards .sum").getBoundingClientRect();
      return top >= 0 && bottom <= innerHeight;
    };
    assert.ok(await this.tab.evaluate(isInView), "the result is in view");
    return { sums: await card.locator(".sum").allTextContents(), text: await card.innerText() };
  }

  /** The rows of the ledger as the page shows them, newest first. */
  rows() {
    return this.tab
      .locator("#charges tr")
      .evaluateAll((rows) => rows.map((row) => Array.from(row.cells, (cell) => cell.textContent).join(" ")));
  }

  assertNoFaults() {
    assert.deepEqual(this.#faults, []);
  }
}
