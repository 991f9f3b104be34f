// Tests how the dashboard shows services and their problems, on a new lab of three machines. Run it like lab.mjs.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { waitFor } from "./browser.mjs";
import {
  PASSWORD,
  act,
  button,
  dryRun,
  confirm,
  enterPassword,
  hasState,
  inspect,
  isLive,
  link,
  newPage,
  originOf,
  panel,
  row,
  runSteps,
  sees,
  service,
  shell,
  signIn,
  takeReadmePicture,
  visit,
  write,
} from "./harness.mjs";
import { proxySteps } from "./proxy.mjs";

const UPDATE = "Update=canary\nUpdateHealthy=1s\nUpdateDrain=0s\nUpdateDeadline=10min\n";
/** A replica is unhealthy while a file names it, or its version. */
const web = (version) =>
  service(
    `echo web %i has version ${version}; exec sleep infinity`,
    `[X-Muster]\nReplicas=3\nHeartbeat=yes\nHealthCheck=/usr/bin/test ! -e /run/sick-%i -a ! -e /run/sick-v${version}\n${UPDATE}`,
  );
const start = (name, text) => shell("m1", `${write(name, text)} && muster unit start --no-block /root/${name}`);
const everywhere = (line) => Promise.all(["m1", "m2", "m3"].map((machine) => shell(machine, line)));
const problem = (name) => page.getByRole("list", { name: "Problems" }).getByRole("link", { name });

/** The page of the operator ann, on m1. */
let page;
const ann = async () => (page ??= await signIn("ann"));

async function prepareCluster() {
  for (const user of ["ann", "bob"]) await shell("m1", `muster user add ${user}:${PASSWORD} && muster user grant ${user} --roles operator`);
  await start("web@.service", web(1));
  await start("metrics.service", service("exec sleep infinity", "[X-Fleet]\nGlobal=true\n"));
  await start("backup.service", service("echo saved 12 tables", "Type=oneshot\n[X-Muster]\nSchedule=2099-01-01\n"));
}

async function headerNamesTheClusterAndTheTimeZone() {
  const page = await newPage({ timezoneId: "Asia/Tokyo" });
  await page.goto(`${originOf("m1")}/ui/`);
  await enterPassword(page, "ann");
  await sees(page.locator("header"), "Asia/Tokyo (UTC+9)");
  await dryRun(page, "cluster of m1", { Name: "production" });
  await confirm(page, "Rename");
  await button(page.locator("header"), "production").waitFor();
  await page.context().close();
}

async function replicasShareARowAndColumnsSort() {
  await visit(await ann(), "units", "Units");
  for (const name of ["web@.service", "metrics.service"]) await row(page, name, "3 of 3 healthy").waitFor();
  const names = () => page.locator("tbody .tree a").allInnerTexts();
  assert.deepEqual(await names(), ["backup.service", "metrics.service", "web@.service"]);
  await button(page, "Copies of web@.service").click();
  await button(page, "Unit").dblclick();
  assert.deepEqual((await names()).slice(0, 3), ["web@.service", "web@3.service", "web@2.service"]);
}

async function logsAreMergedAndUsageIsShown() {
  await visit(await ann(), "units/web@.service", "web@.service");
  for (const number of [1, 2, 3]) await sees(page.getByRole("log"), `web ${number} has version 1`);
  await row(panel(page, "CPU and memory"), "web@3.service", /\d %[1-9][\d.]* [KM]iB/).waitFor();
  const download = async () => {
    const [file] = await Promise.all([page.waitForEvent("download"), link(page, "Download").click()]);
    return readFileSync(await file.path(), "utf8");
  };
  const lines = (await download()).match(/^\S+(?= m\d web@\d\.service web: web \d has version 1$)/gm);
  assert.deepEqual([lines.length, lines], [3, [...lines].sort()]);
  await page.getByLabel("Time range", { exact: true }).selectOption("custom");
  await page.getByLabel("Until").fill("2020-01-01T00:00");
  await button(page, "Show").click();
  await sees(page, "End of the range");
  assert.deepEqual([await page.getByRole("log").innerText(), await download()], ["", ""]);
  await page.getByLabel("Time range", { exact: true }).selectOption("3600");
  await sees(page.getByRole("log"), "web 2 has version 1");
}

async function updateIsPausedResumedAndPromoted() {
  await everywhere("touch /run/sick-v2");
  await visit(await ann(), "units/web@.service", "web@.service");
  await act(page, "Update", /in its turn/, { "Unit file": web(2) });
  const update = panel(page, "Update to revision 2");
  await sees(update, "1 of 3 replicas updated");
  await button(update, "Pause").click();
  await confirm(page, "Pause");
  await sees(update, "paused");
  await act(page, "Resume", /resume the update/);
  await everywhere("rm /run/sick-v2");
  await hasState(page, "canary");
  await inspect(page, "update");
  await act(page, "Promote", /promote the canary/);
  for (const number of [1, 2, 3]) await sees(page.getByRole("log"), `web ${number} has version 2`);
  await update.waitFor({ state: "detached" });
}

async function jobRunsNow() {
  await visit(await ann(), "units/backup.service", "backup.service");
  await act(page, "Run now", /run backup\.service/);
  await row(panel(page, "Runs"), "succeeded", "run-now").waitFor();
  await inspect(page, "job");
}

async function waitingUnitNamesItsConditionAndWhoChangedIt() {
  await shell("m1", "muster kv set /muster/flags/batch on");
  await start("batch.service", service("exec sleep infinity", "[X-Muster]\nRunWhile=key:/muster/flags/batch\nRunWhileGrace=0s\n"));
  await visit(await ann(), "units/batch.service", "batch.service");
  await hasState(page, "active");
  await visit(page, "store?key=/muster/flags/batch", "Store");
  await act(page, "Delete", /flags\/batch/);
  await visit(page, "units/batch.service", "batch.service");
  await hasState(page, "waiting");
  await page.locator(".causes li").filter({ hasText: "/muster/flags/batch" }).filter({ hasText: "ann" }).first().waitFor();
  await inspect(page, "waiting");
  await page.goto(`${originOf("m1")}/ui/`);
  await page.getByText("1 on standby or switched off").waitFor();
  await inspect(page, "standby");
}

async function secretsShowNoValue() {
  await shell("m1", "printf first-value | muster secret set db-password");
  await start("db.service", service("exec sleep infinity", "[X-Muster]\nSecret=db-password\n"));
  const response = (await ann()).waitForResponse(/api\/secrets/);
  await visit(page, "secrets", "Secrets");
  await row(page, "db-password", "db.service").waitFor();
  assert.doesNotMatch(await (await response).text(), /first-value/);
  await inspect(page, "secrets");
}

async function eachProblemIsALink() {
  await everywhere("touch /run/sick-2");
  await shell("m1", "muster heartbeat expect nightly-export --every 5s --grace 1s");
  await visit(await ann(), "", "Degraded");
  await problem(/nightly-export/).waitFor();
  await row(panel(page, "Units"), "web@.service", "degraded", "2 of 3 healthy").waitFor();
  await takeReadmePicture(page);
  await problem(/web@2\.service is unhealthy/).click();
  await hasState(page, "unhealthy");
  await page.goBack();
  await problem(/nightly-export/).click();
  await row(panel(page, "Expected"), "nightly-export", "overdue").waitFor();
  await inspect(page, "heartbeats");
  await visit(page, "timeline", "Timeline");
  await sees(panel(page, "Events"), /db\.service started/);
  await button(page, "Warnings and errors").click();
  await panel(page, "Events")
    .getByText(/db\.service started/)
    .waitFor({ state: "detached" });
  await sees(panel(page, "Events"), /web@2\.service.*unhealthy/);
  await everywhere("rm /run/sick-2");
}

async function patchRolloutShowsItsWaves() {
  const driver = '#!/bin/sh\n[ "$1" != freeze ] || printf "platform lab\\npackage demo 2\\n"\n';
  const setting = write("patch.toml", '[rebootd]\npatch_driver = "/usr/local/bin/driver"\n');
  const install = "install /root/driver /usr/local/bin && install -Dm644 -t /etc/muster/muster.toml.d /root/patch.toml";
  await everywhere(`${write("driver", driver)} && ${setting} && ${install} && systemctl restart muster-rebootd`);
  // The pause keeps the first wave from draining its machine.
  await shell("m1", "muster reboot pause --reason audit && muster patch start");
  await visit(await ann(), "", "Degraded");
  await sees(panel(page, "Reboots"), /rollout.*wave 1/);
  await visit(page, "reboots", "Reboots");
  await row(page.getByRole("table", { name: "patched machines" }), /m\d2/)
    .first()
    .waitFor();
  await inspect(page, "patch");
  assert.equal(await button(page, "Cancel reboot").count(), 0);
  await shell("m1", "muster patch cancel");
}

async function sevenWindowsWithLogsLeaveConnectionsForActions() {
  const windows = [];
  while (windows.length < 7) {
    const window = await (await ann()).context().newPage();
    windows.push(window);
    await window.goto(`${originOf("m1")}/ui/#/units/backup.service`);
    await sees(panel(window, "Logs"), "Following");
  }
  const last = windows.at(-1);
  const countRuns = () => last.getByRole("log").getByText("Finished backup.service").count();
  const before = await countRuns();
  await act(last, "Run now", /backup/);
  await waitFor("the new log line", async () => (await countRuns()) > before);
  await Promise.all(windows.map(isLive));
  await page.context().close();
  page = undefined;
}

async function pageOpenedWithoutAQuorumShowsTheLastKnownState() {
  await Promise.all(["m1", "m2"].map((machine) => shell(machine, "systemctl stop muster-store")));
  page = await signIn("ann", "m3");
  await page.getByRole("heading", { name: "No quorum" }).waitFor();
  await sees(panel(page, "Machines, as last known"), "m2");
  await problem("store member m2 is unreachable").waitFor();
  await row(panel(page, "Store"), "m3", "no quorum", "voter").waitFor();
  await inspect(page, "no-quorum");
  await Promise.all(["m1", "m2"].map((machine) => shell(machine, "systemctl start muster-store")));
  await isLive(page);
}

await runSteps([
  prepareCluster,
  headerNamesTheClusterAndTheTimeZone,
  replicasShareARowAndColumnsSort,
  logsAreMergedAndUsageIsShown,
  updateIsPausedResumedAndPromoted,
  jobRunsNow,
  waitingUnitNamesItsConditionAndWhoChangedIt,
  secretsShowNoValue,
  eachProblemIsALink,
  patchRolloutShowsItsWaves,
  sevenWindowsWithLogsLeaveConnectionsForActions,
  ...proxySteps,
  pageOpenedWithoutAQuorumShowsTheLastKnownState,
]);
