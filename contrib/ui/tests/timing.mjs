// Measures the dashboard with 300 machines and 5,000 units: node tests/timing.mjs PATH_OF_MUSTER
//
// Starts one store node on loopback, without TLS, and writes the records that agents and the scheduler would write.
// Exits with 1 if a median misses its target.

import { spawn } from "node:child_process";
import { createHash } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import { launchChromium, waitFor } from "./browser.mjs";

const MACHINES = 300;
const UNITS = 5_000;
const LOADS = 7;
const CHANGES = 20;
const CONCURRENT_WRITES = 32;

const binary = process.argv[2];
if (!binary) {
  console.error("Usage: node tests/timing.mjs PATH_OF_MUSTER");
  process.exit(64);
}

async function freeUrl() {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address();
  await once(server.close(), "close");
  return `http://127.0.0.1:${port}`;
}

const [origin, peerUrl] = [await freeUrl(), await freeUrl()];
const text = "[Service]\nExecStart=/bin/sleep infinity\n";
const hash = createHash("sha1").update(text).digest("hex");
const since = new Date().toISOString();
const machineId = (number) =>
  createHash("sha1")
    .update(String(number % MACHINES))
    .digest("hex")
    .slice(0, 32);
const unitName = (number) => `app-${number}.service`;
const running = { load: "loaded", active: "active", sub: "running", result: "success", hash, generation: 1, request: 1, since };
const stateKey = (number) => `machines/${machineId(number)}/units/${unitName(number)}`;

async function put(key, value) {
  const body = new URLSearchParams({ value: typeof value === "string" ? value : JSON.stringify(value) });
  const response = await fetch(`${origin}/v2/keys/muster/${key}`, { method: "PUT", body });
  const reply = await response.text();
  if (!response.ok) throw new Error(`cannot write ${key}: ${reply}`);
}

function* records() {
  yield [`files/${hash}`, text];
  yield ["lease/engine", { holder: machineId(0), since }];
  for (let number = 0; number < MACHINES; number++) {
    const id = machineId(number);
    const addresses = [`10.0.${number >> 8}.${number & 255}`];
    const resources = { cpus: 8, memory_bytes: 2 ** 35 };
    yield [
      `machines/${id}/info`,
      { id, hostname: `m${number + 1}`, addresses, metadata: {}, resources, version: "0.2.0", boot_id: id, since },
    ];
  }
  for (let number = 0; number < UNITS; number++) {
    const [name, machine] = [unitName(number), machineId(number)];
    yield [`units/${name}`, { hash, options: {}, desired: "launched", generation: 1, partition: "keep" }];
    yield [`schedule/${name}`, { machine, generation: 1, reason: "least loaded", since, request: 1 }];
    yield [`assignments/${machine}/${name}`, { hash, desired: "launched", generation: 1, request: 1 }];
    yield [stateKey(number), running];
  }
}

/** Runs in the page before its scripts. Defines `paintedAt`, and records what the stream delivers and when. */
function instrument(machines) {
  window.chunks = [];
  const { read } = ReadableStreamDefaultReader.prototype;
  ReadableStreamDefaultReader.prototype.read = async function () {
    const result = await read.call(this);
    window.chunks.push({ at: Date.now(), text: String(result.value) });
    return result;
  };
  window.paintedAt = (condition) =>
    new Promise((resolve) => {
      const observer = new MutationObserver(() => {
        if (!condition()) return;
        observer.disconnect();
        // A task queued during a frame runs after that frame's layout and paint.
        requestAnimationFrame(() => setTimeout(() => resolve(Date.now())));
      });
      observer.observe(document, { subtree: true, childList: true, characterData: true });
    });
  window.firstScreen = window.paintedAt(() => document.querySelectorAll(".cell").length === machines);
}

/** Fails one unit after another. Returns the times from the write, and from the delta's arrival, until the unit is painted. */
async function measureChanges(page, firstUnit) {
  const [total, update] = [[], []];
  for (let number = firstUnit; number < firstUnit + CHANGES; number++) {
    await sleep(500);
    const name = unitName(number);
    await page.evaluate((name) => {
      window.chunks = [];
      const isShown = (row) => row.cells[0].textContent === name && row.cells[1].textContent.includes("failed");
      window.painted = window.paintedAt(() => [...document.querySelectorAll("table[aria-label=units] tbody tr")].some(isShown));
    }, name);
    const writtenAt = Date.now();
    await put(stateKey(number), { ...running, active: "failed", sub: "failed", result: "exit-code", since: new Date().toISOString() });
    const paintedAt = await page.evaluate(() => window.painted);
    total.push(paintedAt - writtenAt);
    // An event about the unit may arrive earlier; only its row has the id NAME/MACHINE.
    update.push(paintedAt - (await page.evaluate((name) => window.chunks.find((chunk) => chunk.text.includes(`"${name}/`)).at, name)));
  }
  return { total, update };
}

function report(figure, times, targetMs) {
  const sorted = [...times].sort((a, b) => a - b);
  const median = Math.round(sorted[sorted.length >> 1]);
  console.log(`${figure.padEnd(34)} median ${median} ms, worst ${Math.round(sorted.at(-1))} ms, target ${targetMs} ms`);
  if (median >= targetMs) process.exitCode = 1;
}

const directory = mkdtempSync(`${tmpdir()}/muster-timing-`);
writeFileSync(`${directory}/empty.toml`, "");
const flags = {
  config: `${directory}/empty.toml`,
  name: "timing",
  "data-dir": `${directory}/data`,
  "listen-client-urls": origin,
  "advertise-client-urls": origin,
  "listen-peer-urls": peerUrl,
  "initial-advertise-peer-urls": peerUrl,
  "initial-cluster": `timing=${peerUrl}`,
};
const store = spawn(binary, ["store", ...Object.entries(flags).map(([name, value]) => `--${name}=${value}`)], { stdio: "ignore" });
const exited = once(store, "exit");
let browser;
try {
  await waitFor("the store", () =>
    put(`files/${hash}`, text).then(
      () => true,
      () => false,
    ),
  );
  const pending = records();
  const write = async () => {
    for (const [key, value] of pending) await put(key, value);
  };
  await Promise.all(Array.from({ length: CONCURRENT_WRITES }, write));

  browser = await launchChromium();
  const [loads, draws] = [[], []];
  let page;
  // Each load has an empty cache, and is the store's only viewer.
  while (loads.length < LOADS) {
    await page?.close();
    page = await browser.newPage({ viewport: { width: 1440, height: 900 } });
    await page.addInitScript(instrument, MACHINES);
    await sleep(1_000);
    await page.goto(`${origin}/ui/`);
    loads.push(await page.evaluate(async () => (await window.firstScreen) - performance.timeOrigin));
    draws.push(await page.evaluate(async () => (await window.firstScreen) - window.chunks[0].at));
  }
  await page.getByText(`${UNITS.toLocaleString("en")} units healthy`).waitFor();
  report("first screen", loads, 1_000);
  report("  after the stream's first byte", draws, 1_000);

  for (const [index, name] of ["Overview", "Units"].entries()) {
    await page.getByRole("navigation").getByRole("link", { name }).click();
    const { total, update } = await measureChanges(page, index * CHANGES);
    report(`${name}: update`, update, 100);
    report(`${name}: change to screen`, total, 300);
    if (process.env.MUSTER_UI_PICTURES)
      await page.screenshot({ path: `${process.env.MUSTER_UI_PICTURES}/large-${name.toLowerCase()}.png` });
  }
} finally {
  await browser?.close();
  store.kill();
  await exited;
  rmSync(directory, { recursive: true });
}
