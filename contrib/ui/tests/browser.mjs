// Starts Chromium, and waits for conditions.

import { existsSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { chromium } from "playwright-core";

/** Limit of every wait. It is generous, because other tests share the processors. */
export const TIMEOUT_MS = 60_000;

export function launchChromium() {
  const candidates = process.env.PATH.split(":").map((directory) => `${directory}/chromium`);
  const executablePath = process.env.MUSTER_CHROMIUM ?? candidates.find(existsSync);
  if (!executablePath) throw new Error("chromium is not on the PATH; install it, or name it in MUSTER_CHROMIUM");
  const args = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update", "--no-proxy-server"];
  return chromium.launch({ executablePath, args });
}

/** Returns the first true result of `condition`. */
export async function waitFor(what, condition) {
  for (const deadline = Date.now() + TIMEOUT_MS; Date.now() < deadline; await sleep(250)) {
    const result = await condition();
    if (result) return result;
  }
  throw new Error(`timed out waiting for ${what}`);
}
