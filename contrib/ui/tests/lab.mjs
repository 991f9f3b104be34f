// Tests the dashboard in Chromium against a new lab of three machines. tests/lab/dashboard.rs runs it; by hand:
//
//   contrib/lab up 3 && contrib/lab exec node contrib/ui/tests/lab.mjs [STEP...]
//
// Each step builds on the cluster that the steps before it have left.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { waitFor } from "./browser.mjs";
import {
  PASSWORD,
  act,
  button,
  confirm,
  dryRun,
  enterPassword,
  hasState,
  inspect,
  isLive,
  link,
  musterJson,
  newPage,
  originOf,
  panel,
  quote,
  row,
  runSteps,
  sees,
  service,
  shell,
  signIn,
  visit,
  write,
} from "./harness.mjs";

const MARKUP = "<script>alert(1)</script><img/>";
const OVERVIEW = /^(Healthy|Degraded)$/;

const web = (version) =>
  service(
    `echo web ${version} is listening; exec sleep infinity`,
    "[X-Muster]\nReplicas=3\nPort=808%i\nProbePort=no\nUpdateHealthy=0\nUpdateDrain=0\n",
  );
const unitRow = async (name) => (await musterJson("unit ls -a")).find((row) => row.unit === name);

/** The page of the operator ann, on m1. */
let page;
const ann = async () => (page ??= await signIn("ann"));

async function prepareCluster() {
  const users = { ann: "operator", vic: "viewer", rob: "root", kim: "notes" };
  const lines = [
    "muster role add notes",
    "muster role grant notes --path '/notes/*' --readwrite",
    ...Object.entries(users).map(([user, role]) => `muster user add ${user}:${PASSWORD} && muster user grant ${user} --roles ${role}`),
    write("web@.service", web("1.0")),
    write("db.service", service("echo ready for connections; exec sleep infinity", "[X-Muster]\nMemory=512M\nCPU=0.5\n")),
    write("billing.service", service("echo billing is ready; exec sleep infinity")),
    write("metrics.service", service("exec sleep infinity", "[X-Fleet]\nGlobal=true\n")),
    "cd /root && muster unit start web@.service db.service billing.service metrics.service",
    "muster reboot set-max 1",
  ];
  await shell("m1", lines.join(" && "));
}

async function passwordSignsInAndOut() {
  const page = await newPage();
  await page.goto(`${originOf("m1")}/ui/#/units`);
  await page.getByLabel("Password").waitFor();
  await inspect(page, "sign-in");
  await enterPassword(page, "ann", "wrong");
  await page.getByRole("alert").waitFor();
  await enterPassword(page, "ann");
  await link(page, "db.service").waitFor();
  const [cookie] = await page.context().cookies();
  assert.deepEqual([cookie.httpOnly, cookie.secure, cookie.sameSite], [true, true, "Strict"]);
  await button(page, "Sign out").click();
  await page.getByLabel("Password").waitFor();
  await page.reload();
  await page.getByLabel("Password").waitFor();
  await page.context().close();
}

async function certificateSignsIn() {
  const [cert, key] = [process.env.MUSTER_CERT, process.env.MUSTER_KEY].map((path) => readFileSync(path));
  const page = await newPage({ clientCertificates: [{ origin: originOf("m1"), cert, key }] });
  await page.goto(`${originOf("m1")}/ui/`);
  await page.getByRole("button", { name: "Sign in as root" }).click();
  await isLive(page);
  await page.context().close();
}

async function linkOfMusterUiSignsInOnce() {
  const server = spawn(process.env.MUSTER_BIN, ["ui"], { stdio: ["ignore", "pipe", "inherit"] });
  try {
    let output = "";
    server.stdout.on("data", (text) => (output += text));
    const [url] = await waitFor("the link", () => /http\S+#link=\S+(?=\s)/.exec(output));
    const [first, second] = [await newPage(), await newPage()];
    await first.goto(url);
    await isLive(first);
    assert.doesNotMatch(first.url(), /link=/);
    await second.goto(url);
    await second.getByRole("alert").waitFor();
    assert.equal(await button(second, "Sign out").count(), 0);
    await Promise.all([first, second].map((page) => page.context().close()));
  } finally {
    server.kill();
  }
}

async function nightlyFailureIsExplainedAndRepairedInFewClicks() {
  await visit(await ann(), "", "Healthy");
  const broken = service("echo cannot open /etc/billing.conf >&2; sleep 1; exit 3");
  await shell("m1", `${write("billing.service", broken)} && muster unit submit --replace /root/billing.service`);
  const attention = panel(page, "Units");
  await row(attention, "billing.service", "failed", "status 3").waitFor();
  await page.getByRole("heading", { name: "Degraded" }).waitFor();
  await sees(panel(page, "Last events"), /billing.service.*failed/);
  await row(panel(page, "Store"), "leader").waitFor();
  await inspect(page, "overview");

  await page.evaluate(() => ((window.clicks = 0), addEventListener("click", () => window.clicks++, true)));
  await link(attention, "billing.service").click();
  await sees(panel(page, "State and cause").locator(".causes"), /status 3/);
  await sees(page.getByRole("log"), "cannot open /etc/billing.conf");
  await page.locator("ins", { hasText: "exit 3" }).waitFor();
  await inspect(page, "unit");
  await dryRun(page, "Roll back");
  await inspect(page, "action");
  await confirm(page, "Roll back");
  await hasState(page, "active");
  // Three clicks, and one more if the plan has changed meanwhile.
  assert.ok([3, 4].includes(await page.evaluate(() => window.clicks)));
  assert.match(await shell("m1", "muster unit cat billing.service"), /billing is ready/);
  assert.match(await shell("m1", "journalctl -u muster-store MUSTER_AUDIT_USER=ann -o json"), /units\/billing\.service/);
  await visit(page, "", "Healthy");
}

async function timelineShowsThePast() {
  await visit(await ann(), "timeline", "Timeline");
  const states = page.getByRole("list", { name: "States at the chosen moment" }).getByRole("listitem");
  await states.filter({ hasText: /^m3up$/ }).waitFor();
  await button(page, "Units").click();
  const billingIs = (state) => states.filter({ hasText: `billing.service${state}` }).waitFor();
  await billingIs("active");
  const failedAt = await page
    .getByRole("listitem")
    .filter({ hasText: /billing.service failed/ })
    .locator("time")
    .first()
    .getAttribute("datetime");

  // The range ends just after the failure, so the slider's start is before the units existed.
  const until = new Date(Date.parse(failedAt) + 1).toISOString();
  await visit(page, `timeline?rows=units&range=900&until=${until}`, "Timeline");
  await billingIs("failed");
  await page.getByRole("slider").press("Home");
  await billingIs("no record");
  await sees(page, "No events.");
  await page.getByRole("slider").press("End");
  await billingIs("failed");
  await button(page, "Now").click();
  await billingIs("active");
  await page.getByLabel("Length of the range").selectOption("300");
  await billingIs("active");
  await inspect(page, "timeline");

  const chart = await page.locator(".u-over").boundingBox();
  await page.mouse.move(chart.x + chart.width * 0.8, chart.y + 10);
  await page.mouse.down();
  await page.mouse.move(chart.x + chart.width * 0.9, chart.y + 10, { steps: 3 });
  await page.mouse.up();
  await page.waitForURL(/range=3\d&/);
}

async function unitActionsShowTheirDryRunFirst() {
  await visit(await ann(), "units", "Units");
  await button(page, "Copies of web@.service").click();
  await link(page, "web@3.service").waitFor();
  await inspect(page, "units");
  await page.keyboard.press("/");
  await page.keyboard.type("db.");
  await link(page, "web@3.service").waitFor({ state: "detached" });
  await link(page, "db.service").click();

  await dryRun(page, "Stop");
  await page.keyboard.press("Escape");
  assert.equal((await unitRow("db.service")).desired, "launched", "a dry run changes nothing");
  await act(page, "Stop", /db\.service/);
  await hasState(page, "inactive");
  await act(page, "Start", /db\.service/);
  await hasState(page, "active");
  const { main_pid: before } = await unitRow("db.service");
  await act(page, "Restart", /db\.service/);
  await waitFor("a new process", async () => ![before, undefined].includes((await unitRow("db.service")).main_pid));

  await visit(page, "units/web@.service", "web@.service");
  await act(page, "Scale", /web@4/, { Replicas: "4" });
  await row(panel(page, "Instances"), "web@4.service", "running").waitFor();

  await button(page, "Update").click();
  await page
    .getByRole("dialog")
    .getByLabel("Unit file")
    .fill(`${web("2.0")}Replicass=1\n`);
  await button(page, "Dry run").click();
  await sees(page.getByRole("dialog").getByRole("alert"), "Replicass");
  await button(page, "Cancel").click();
  await act(page, "Update", /web@/, { "Unit file": web("2.0") });
  await sees(page.getByRole("log"), "web 2.0 is listening");
  await page.locator("del", { hasText: "web 1.0" }).waitFor();
  await inspect(page, "template");
  await button(page, "Revision 1").click();
  await act(page, "Restore", /revision 1/);
  await sees(panel(page, "Unit file"), "web 1.0");
}

async function changedPlanIsNotApplied() {
  await visit(await ann(), "units/web@.service", "web@.service");
  const dialog = await dryRun(page, "Scale", { Replicas: "2" });
  await shell("m1", "muster unit scale web@ 5");
  await button(dialog, "Scale").click();
  await dialog.getByRole("alert").waitFor();
  await sees(dialog.getByLabel("Planned changes"), "web@5");
  assert.equal((await unitRow("web@5.service")).desired, "launched");
  await confirm(page, "Scale");
  await link(panel(page, "Instances"), "web@3.service").waitFor({ state: "detached" });
}

async function machinesOpenByKeyboardAndDrain() {
  await visit(await ann(), "machines", "Machines");
  await row(page, "m3", "10.77.0.13").waitFor();
  await inspect(page, "machines");
  await visit(page, "", OVERVIEW);
  await page.locator(".cell").first().focus();
  await page.keyboard.press("ArrowRight");
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { level: 1, name: "m2" }).waitFor();

  const { hostname } = await unitRow("web@1.service");
  await visit(page, `machines/${hostname}`, hostname);
  await row(panel(page, "Heartbeats"), "web").first().waitFor();
  await sees(panel(page, "Certificate"), "valid for");
  await sees(panel(page, "Capacity"), "Memory in use");
  await sees(page.getByRole("log"), "muster");
  await inspect(page, "machine");

  // A scroll event that arrives after the page has changed must not throw.
  const log = await page.getByRole("log").elementHandle();
  await visit(page, "", OVERVIEW);
  await log.evaluate((element) => element.dispatchEvent(new Event("scroll")));
  await visit(page, `machines/${hostname}`, hostname);
  await act(page, "Cordon", new RegExp(hostname));
  await hasState(page, "cordoned");
  await act(page, "Uncordon", new RegExp(hostname));
  await hasState(page, "healthy");
  await act(page, "Drain", /web@1\.service/);
  await hasState(page, "drained");
  await link(panel(page, "Units"), "web@1.service").waitFor({ state: "detached" });
  await act(page, "Undrain", new RegExp(hostname));
  await hasState(page, "healthy");
}

async function rebootsPauseAndTheLockIsFreed() {
  await visit(await ann(), "reboots", "Reboots");
  await act(page, "Pause reboots", /default/, { Reason: "sale until Monday" });
  await sees(page, "Paused: sale until Monday");
  await shell("m1", "muster reboot lock m2");
  await page.getByLabel("Machine to reboot").selectOption({ label: "m3" });
  await act(page, "Request reboot", /m3.* in group default/, { Reason: "new kernel" });
  await row(page, "m2", "holds the lock").waitFor();
  await row(page, "m3", "new kernel", "blocked").waitFor();
  await inspect(page, "reboots");
  await act(page, "Free lock", /m2/);
  await sees(page, "1 of 1 slot free");
  await act(page, "Cancel reboot", /m3/);
  await sees(page, "No reboot is requested.");
  await act(page, "Resume reboots", /default/);
  await button(page, "Pause reboots").waitFor();
}

async function keysAreBrowsedAndEdited() {
  const root = await signIn("rob");
  await visit(root, "store", "Store");
  await row(panel(root, "Members"), "leader").waitFor();
  await act(root, "Add key", /\/notes\/motd/, { Name: "notes/motd", Value: "first" });
  await link(root, "muster/").click();
  await link(root, "units/").click();
  await row(root, "db.service", "cpu_millis").waitFor();
  await inspect(root, "store");
  await root.context().close();

  // kim may use /notes and nothing else.
  const kim = await signIn("kim");
  await row(kim, "motd", "first").waitFor();
  await kim.getByLabel("Open a key").fill("/notes/motd");
  await kim.keyboard.press("Enter");
  await act(kim, "Edit", /\/notes\/motd/, { Value: "second" });
  await sees(kim.getByLabel("Value of the key"), "second");
  assert.equal(await shell("m1", "muster kv get /notes/motd"), "second");

  await shell("m1", `muster kv set /notes/dos "$(printf 'a=1\\r\\nb=2\\r\\nc=3')"`);
  await kim.getByLabel("Search keys and values").fill("B=2");
  await kim.keyboard.press("Enter");
  await link(kim, "/notes/dos").click();
  const dialog = await dryRun(kim, "Edit", { Value: "a=1\nb=4\nc=3" });
  assert.deepEqual(await dialog.locator("del, ins").allInnerTexts(), ["-b=2␍", "+b=4␍"]);
  await confirm(kim, "Edit");
  assert.equal(await shell("m1", "muster kv get /notes/dos"), "a=1\r\nb=4\r\nc=3");
  await row(panel(kim, "History"), "kim", "b=4").waitFor();
  await row(panel(kim, "History"), "root", "b=2").waitFor();
  await inspect(kim, "key");
  await act(kim, "Delete", /\/notes\/dos/);
  await link(kim, "motd").click();
  await act(kim, "Delete", /\/notes\/motd/);
  await sees(kim, "The directory is empty.");
  await visit(kim, "store?key=/muster/units", "Store");
  await kim.getByRole("alert").waitFor();
  await kim.context().close();
}

async function viewerHasNoActions() {
  await shell("m1", "muster reboot lock m2");
  const viewer = await signIn("vic");
  const pages = [
    ["", OVERVIEW, "holds the lock"],
    ["units/web@.service", "web@.service", "Revision 1"],
    ["units/db.service", "db.service", "ExecStart"],
    ["machines/m2", "m2", "valid for"],
    ["reboots", "Reboots", "holds the lock"],
    ["store?key=/muster/units/db.service", "Store", "read-only"],
  ];
  for (const [fragment, heading, text] of pages) {
    await visit(viewer, fragment, heading);
    await sees(viewer, text);
    assert.deepEqual(await viewer.locator("[aria-haspopup=dialog]").allInnerTexts(), [], `actions on ${heading}`);
  }
  const status = await viewer.evaluate(async () => {
    const headers = { "Content-Type": "application/json", "Muster-Dashboard": "1" };
    const send = (fields) =>
      fetch("/ui/api/action", { method: "POST", headers, body: JSON.stringify({ action: "stop", unit: "db.service", ...fields }) });
    const { plan = "0" } = await (await send({ dry_run: true })).json();
    return (await send({ if_plan: plan })).status;
  });
  assert.equal(status, 403);
  assert.equal((await unitRow("db.service")).desired, "launched");

  await visit(viewer, "units", "Units");
  await shell("m1", "muster reboot unlock m2 && muster user remove vic");
  await viewer.getByLabel("Password").waitFor();
  await viewer.context().close();
}

async function markupAndTenMegabytesOfLogAreText() {
  // 2,500 lines of 4 KB stay below journald's rate limit.
  const flood = `seq -f "line %%g ${MARKUP} ${"0123456789 ".repeat(360)}" 2500; echo end of the flood; exec sleep infinity`;
  // No agent would accept such a host name, but any client with the permission can write the record.
  const id = "f".repeat(32);
  const resources = { cpus: 1, memory_bytes: 1 };
  const info = { id, hostname: MARKUP, addresses: [], metadata: {}, resources, version: MARKUP, boot_id: id, since: new Date() };
  const lines = [
    `muster kv set /muster/settings/${id} '{"cordon":true}'`,
    `muster kv set /muster/machines/${id}/info ${quote(JSON.stringify(info))}`,
    write("flood.service", `[Unit]\nDescription=${MARKUP}\n${service(flood, "[X-Fleet]\nMachineID=m3\n")}`),
    write("unplaced.service", service("true", `[X-Fleet]\nMachineMetadata=role=${MARKUP}\n`)),
    "muster unit start /root/flood.service",
    "muster unit start --no-block /root/unplaced.service",
    `muster machine label m3 ${quote(`owner=${MARKUP}`)}`,
    `muster reboot pause --reason ${quote(MARKUP)}`,
    `muster kv set ${quote("/notes/<img src onerror=alert(3)>")} ${quote(MARKUP)}`,
  ];
  await shell("m1", lines.join(" && "));
  await waitFor("the whole log", () => shell("m3", "journalctl -u flood -n 1 -o cat | grep -c 'end of the flood' || true").then(Number));
  const pages = [
    ["", OVERVIEW],
    ["units", "Units"],
    ["machines", "Machines"],
    ["machines/m3", "m3"],
    [`machines/${id}`, MARKUP],
    ["reboots", "Reboots"],
    ["timeline", "Timeline"],
    ["store?key=/notes", "Store"],
    [`units/${encodeURIComponent(MARKUP)}`, MARKUP],
    ["units/flood.service", "flood.service"],
  ];
  const page = await signIn("rob");
  for (const [fragment, heading] of pages) {
    await visit(page, fragment, heading);
    await sees(page.locator("main"), "<script>alert(1)</script>");
    assert.equal(await page.locator("main script, main img").count(), 0, `elements on ${heading}`);
  }

  const log = page.getByRole("log");
  await page.getByLabel("Number of earlier lines").selectOption("10000");
  await sees(panel(page, "Logs"), /of 2,50\d lines/);
  await sees(log, "end of the flood");
  await sees(log, `line 2500 ${MARKUP}`);
  assert.ok((await log.textContent()).length < 100_000, "the view is bounded");
  await button(panel(page, "Logs"), "Earlier").click();
  await log.getByText("end of the flood").waitFor({ state: "detached" });
  await page.getByLabel("Filter the log").fill("line 1777");
  await sees(log, `line 1777 ${MARKUP}`);
  assert.equal(await page.locator("main script, main img").count(), 0);
  await visit(page, "", OVERVIEW);
  await inspect(page, "markup");
  await page.context().close();
  await shell("m1", `muster unit destroy flood unplaced && muster reboot resume && muster kv rm -r /muster/machines/${id}`);
}

async function hiddenTabClosesItsStreams() {
  await visit(await ann(), "units/db.service", "db.service");
  await sees(panel(page, "Logs"), "Following");
  // A headless browser never hides a tab.
  const setHidden = (value) =>
    page.evaluate((value) => {
      Object.defineProperty(document, "hidden", { value, configurable: true });
      document.dispatchEvent(new Event("visibilitychange"));
    }, value);
  const closed = ["/stream", "/logs"].map((path) => page.waitForEvent("requestfailed", (request) => request.url().includes(path)));
  await setHidden(true);
  await Promise.all(closed);
  await shell("m1", "muster unit stop db");
  await setHidden(false);
  await hasState(page, "inactive");
  await page.context().close();
}

async function pagesSurviveTheLeadersDeath() {
  const members = await musterJson("member ls");
  const machineOf = (member) => `m${/10\.77\.0\.1(\d)/.exec(member.clientURLs[0])[1]}`;
  const [leader, follower] = [true, false].map((isLeader) => members.find((member) => member.leader === isLeader));
  const [onLeader, onFollower] = [await signIn("ann", machineOf(leader)), await signIn("ann", machineOf(follower))];
  await Promise.all([onLeader, onFollower].map(isLive));
  await shell(machineOf(leader), "systemctl kill --signal=KILL muster-store; systemctl stop muster-store");

  const banner = onLeader.getByRole("alert").filter({ hasText: "Stale" });
  assert.equal(await link(banner, follower.name).getAttribute("href"), `${originOf(machineOf(follower))}/ui/`);
  await sees(panel(onLeader, "Machines"), "m3");
  await inspect(onLeader, "stale");

  const store = panel(onFollower, "Store");
  await row(store, leader.name, "unreachable").waitFor();
  await row(store, "healthy", "leader").waitFor();
  await visit(onFollower, "units/db.service", "db.service");
  await act(onFollower, "Start", /db\.service/);
  await hasState(onFollower, "active");

  // Sessions end with their server's process.
  await shell(machineOf(leader), "systemctl start muster-store");
  await enterPassword(onLeader, "ann");
  await isLive(onLeader);
  await row(panel(onLeader, "Store"), leader.name, "healthy").waitFor();
}

const steps = [
  prepareCluster,
  passwordSignsInAndOut,
  certificateSignsIn,
  linkOfMusterUiSignsInOnce,
  nightlyFailureIsExplainedAndRepairedInFewClicks,
  timelineShowsThePast,
  unitActionsShowTheirDryRunFirst,
  changedPlanIsNotApplied,
  machinesOpenByKeyboardAndDrain,
  rebootsPauseAndTheLockIsFreed,
  keysAreBrowsedAndEdited,
  viewerHasNoActions,
  markupAndTenMegabytesOfLogAreText,
  hiddenTabClosesItsStreams,
  pagesSurviveTheLeadersDeath,
];
await runSteps(steps);
