// Helpers of the tests on lab machines: commands on the lab's machines, signed-in pages, and checks of a whole page.

import axe from "axe-core";
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { TIMEOUT_MS, launchChromium } from "./browser.mjs";

export const PASSWORD = "password-of-the-lab";
const PICTURES = process.env.MUSTER_UI_PICTURES;
const pathOf = (relative) => fileURLToPath(new URL(relative, import.meta.url));

const VIEWS = [
  { name: "desktop", width: 1440, height: 900, colorScheme: "light", isChecked: true },
  { name: "phone-dark", width: 360, height: 740, colorScheme: "dark", isChecked: true },
  { name: "phone", width: 360, height: 740, colorScheme: "light" },
  { name: "tablet", width: 820, height: 1100, colorScheme: "light" },
  { name: "wide", width: 2200, height: 1200, colorScheme: "light" },
  { name: "dark", width: 1440, height: 900, colorScheme: "dark" },
];

export const browser = await launchChromium();
/** Script errors, violations of the content security policy, alerts, and requests to other servers. */
const faults = [];

export const originOf = (machine) => `https://10.77.0.1${machine.slice(1)}:2379`;

/** Runs a shell command line on a machine such as "m1", and returns its output. */
export async function shell(machine, line) {
  const { stdout } = await promisify(execFile)(pathOf("../../lab"), ["shell", machine.slice(1), line]);
  return stdout.trim();
}

export const quote = (text) => `'${text.replaceAll("'", `'\\''`)}'`;
export const service = (command, rest = "") => `[Service]\nSyslogIdentifier=%p\nExecStart=/bin/sh -c '${command}'\n${rest}`;
export const write = (name, text) => `printf %s ${quote(text)} >/root/${name}`;
export const musterJson = async (line) => JSON.parse(await shell("m1", `muster -o json ${line}`));

export async function newPage(options) {
  const context = await browser.newContext({ ignoreHTTPSErrors: true, viewport: { width: 1440, height: 900 }, ...options });
  context.setDefaultTimeout(TIMEOUT_MS);
  if (process.env.MUSTER_UI_LOCAL) {
    await context.route(/\/app\.(js|css)$/, (route) => {
      const name = new URL(route.request().url()).pathname.split("/").at(-1);
      return route.fulfill({ path: pathOf(`../dist/${name}`) });
    });
  }
  const page = await context.newPage();
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on("dialog", (dialog) => (faults.push(`a script opened a dialog: ${dialog.message()}`), dialog.dismiss()));
  page.on("console", (message) => /Content Security Policy/i.test(message.text()) && faults.push(message.text()));
  page.on("request", (request) => {
    if (!/^(https:\/\/10\.77\.0\.1\d:2379\/ui|https?:\/\/(127\.0\.0\.1|localhost):\d+)\//.test(request.url()))
      faults.push(`loaded ${request.url()}`);
  });
  return page;
}

export const button = (scope, name) => scope.getByRole("button", { name, exact: true });
export const link = (scope, name) => scope.getByRole("link", { name, exact: true });
export const panel = (page, name) => page.getByRole("region", { name, exact: true });
export const row = (scope, ...texts) => texts.reduce((rows, hasText) => rows.filter({ hasText }), scope.locator("tbody tr"));
export const sees = (scope, text) => scope.getByText(text).locator("visible=true").first().waitFor();
export const isLive = (page) => page.locator("header").getByText("Live", { exact: true }).waitFor();
export const hasState = (page, state) => page.locator(".page-header .state", { hasText: new RegExp(`^${state}$`) }).waitFor();

export async function enterPassword(page, user, password = PASSWORD) {
  await page.getByLabel("User").fill(user);
  await page.getByLabel("Password").fill(password);
  await page.keyboard.press("Enter");
}

export async function signIn(user, machine = "m1") {
  const page = await newPage();
  await page.goto(`${originOf(machine)}/ui/`);
  await enterPassword(page, user);
  await button(page, "Sign out").waitFor();
  return page;
}

/** Opens a page by its fragment, and waits for its heading. */
export async function visit(page, fragment, heading) {
  await page.evaluate((fragment) => (location.hash = `#/${fragment}`), fragment);
  await page.getByRole("heading", { level: 1, name: heading }).waitFor();
}

/** Opens an action's dialog, fills it in, and returns it once it shows the dry run. */
export async function dryRun(page, verb, fields = {}) {
  await button(page, verb).click();
  const dialog = page.getByRole("dialog");
  for (const [label, value] of Object.entries(fields)) await dialog.getByLabel(label).fill(value);
  if (Object.keys(fields).length > 0) await button(dialog, "Dry run").click();
  await dialog.getByLabel("Planned changes").waitFor();
  return dialog;
}

/** Confirms the open dialog. The cluster is live, so a plan may change before that; the dialog then shows the new one. */
export async function confirm(page, verb) {
  const dialog = page.getByRole("dialog");
  for (let attempt = 0; attempt < 3; attempt++) {
    const response = page.waitForResponse((response) => response.request().postData()?.includes('"if_plan"'));
    await button(dialog, verb).click();
    if ((await response).status() !== 409) break;
  }
  await dialog.waitFor({ state: "detached" });
}

/** Performs an action whose dry run must match `plan`. */
export async function act(page, verb, plan, fields) {
  const dialog = await dryRun(page, verb, fields);
  assert.match(await dialog.getByLabel("Planned changes").innerText(), plan);
  await confirm(page, verb);
}

async function show(page, { width, height, colorScheme }) {
  await page.setViewportSize({ width, height });
  await page.emulateMedia({ colorScheme });
  await page.evaluate(() => new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve))));
}

/** Checks the page's accessibility and width, in light at 1440 px and in dark at 360 px. Takes pictures if asked to. */
export async function inspect(page, name) {
  await page.waitForFunction(() => !document.querySelector(".loading"));
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(axe.source);
  for (const view of VIEWS.filter((view) => view.isChecked || PICTURES)) {
    await show(page, view);
    if (PICTURES) await page.screenshot({ path: `${PICTURES}/${name}-${view.name}.png`, fullPage: !name.startsWith("action") });
    const excess = await page.evaluate(() => document.documentElement.scrollWidth - document.documentElement.clientWidth);
    assert.equal(excess, 0, `${name} is wider than the ${view.name} screen`);
    if (!view.isChecked) continue;
    const violations = await page.evaluate(async () => {
      const { violations } = await window.axe.run({ resultTypes: ["violations"], preload: false });
      return violations.map(({ id, nodes }) => `${id}: ${nodes[0].html}: ${nodes[0].failureSummary}`);
    });
    assert.deepEqual(violations, [], `accessibility of ${name} on the ${view.name} screen`);
  }
  await show(page, VIEWS[0]);
}

/** Takes the README's picture, if pictures are asked for. */
export async function takeReadmePicture(page) {
  if (!PICTURES) return;
  await show(page, { width: 1280, height: 720, colorScheme: "light" });
  await page.screenshot({ path: `${PICTURES}/dashboard.png` });
  await show(page, VIEWS[0]);
}

/** Runs the steps in order, or those whose names begin with an argument. After a failure, prints the text of the open pages. */
export async function runSteps(steps) {
  const prefixes = process.argv.slice(2);
  for (const step of steps.filter(({ name }) => prefixes.length === 0 || prefixes.some((prefix) => name.startsWith(prefix)))) {
    const startedAt = Date.now();
    try {
      await step();
      assert.deepEqual(faults, []);
      console.log(`step ${step.name}: ${((Date.now() - startedAt) / 1000).toFixed(1)} s`);
    } catch (error) {
      console.error(`step ${step.name} failed:`, error, faults);
      for (const page of browser.contexts().flatMap((context) => context.pages())) {
        console.error(`---- ${page.url()}\n${(await page.locator("body").innerText()).slice(0, 4_000)}`);
      }
      process.exitCode = 1;
      break;
    }
  }
  await browser.close();
}
