// What the scripts that `with-cluster.sh` runs share: the browser, and the command line of the cluster.

import { execFileSync } from "node:child_process";

import { chromium } from "playwright-core";

export const { PAGE, PICTURES } = process.env;
export const TIMEOUT_MS = 30_000;

export const sequor = (args, input) => execFileSync("sequor", args, { input, stdio: "pipe", timeout: TIMEOUT_MS });

export const browser = await chromium.launch({ executablePath: process.env.SEQUOR_CHROMIUM });

/** Opens a URL in a new page. `options` are those of Playwright's `newPage`. */
export async function open(url, options) {
  const opened = await browser.newPage({ viewport: { width: 1280, height: 900 }, ...options });
  opened.setDefaultTimeout(TIMEOUT_MS);
  await opened.goto(url);
  return opened;
}
