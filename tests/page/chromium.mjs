// Starts the Chromium that is on the PATH.

import { execSync } from "node:child_process";

import { chromium } from "playwright-core";

/**
 * @param {import("playwright-core").LaunchOptions} [options]
 * @returns {Promise<import("playwright-core").Browser>}
 */
export const launch = ({ args = [], ...options } = {}) =>
  chromium.launch({
    ...options,
    executablePath: execSync("command -v chromium", { encoding: "utf8" }).trim(),
    // Chromium refuses to start as root with its sandbox.
    chromiumSandbox: process.getuid?.() !== 0,
    args: [
      "--disable-background-networking",
      "--disable-component-update",
      "--disable-quic",
      "--disable-sync",
      "--no-first-run",
      ...args,
    ],
  });
