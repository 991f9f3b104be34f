// Tests that the pages agree with the commands through a rollout, a failure and a scale. Run it like lab.mjs.

import assert from "node:assert/strict";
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
  musterJson,
  newPage,
  originOf,
  panel,
  row,
  runSteps,
  sees,
  service,
  shell,
  visit,
  write,
} from "./harness.mjs";

const OPTIONS = "[X-Muster]\nReplicas=3\nUpdateHealthy=3s\nUpdateDrain=0s\n";
const web = (version) => service(`echo version ${version}; exec sleep infinity`, OPTIONS);
const submit = (text) => shell("m1", `${write("web@.service", text)} && muster unit start --replace /root/web@.service || true`);

/** The page of ann, whose browser is nine hours ahead of the machines. */
let page;

/** Waits until the unit's page and the overview say what the commands say. */
async function pagesAgree() {
  await visit(page, "units/web@.service", "web@.service");
  await waitFor("the replicas of `unit ls`", async () => {
    const replicas = (await musterJson("unit ls")).filter(({ unit }) => /^web@\d/.test(unit));
    const instances = panel(page, "Instances");
    const counts = await Promise.all(
      replicas.map(({ unit, hostname, active }) => row(instances, unit, hostname ?? "", active ?? "").count()),
    );
    return counts.every((count) => count === 1) && (await row(instances, "web@").count()) === replicas.length;
  });
  await waitFor("the summary of `why`", async () => {
    const { summary } = await musterJson("why web@.service || true");
    return (await page.locator(".causes li").first().innerText()).startsWith(summary);
  });
  await visit(page, "", /^(Healthy|Degraded)$/);
  await waitFor("the problems of `status`", async () => {
    const { problems = [] } = await musterJson("status || true");
    return (await page.locator(".problems li").count()) === problems.length;
  });
  await visit(page, "units/web@.service", "web@.service");
}

async function prepareCluster() {
  await shell("m1", `muster user add ann:${PASSWORD} && muster user grant ann --roles root`);
  await submit(web(1));
  page = await newPage({ timezoneId: "Asia/Tokyo" });
  await page.goto(`${originOf("m1")}/ui/`);
  await enterPassword(page, "ann");
  await button(page, "Sign out").waitFor();
  await pagesAgree();
}

async function conflictOfARolloutShowsBothFiles() {
  await button(page, "Update").click();
  const dialog = page.getByRole("dialog");
  await dialog.getByLabel("Unit file").fill(web(3));
  for (const _ of [1, 2]) await page.keyboard.press("Escape");
  await sees(dialog, "Discard your edit?");
  await submit(web(2));
  await button(dialog, "Dry run").click();
  await sees(dialog.getByLabel("Text of the other client"), "version 2");
  await inspect(page, "action-conflict");
  await dialog.getByLabel("Another client has written").check();
  await confirm(page, "Update");
  await sees(page, "updated to revision 3");
  await pagesAgree();
}

async function revertedUpdateMarksItsRevisions() {
  await submit(service("echo the licence has expired; sleep 1; exit 3", OPTIONS));
  await sees(panel(page, "Update to revision 4").getByLabel("Last lines"), "the licence has expired");
  await row(panel(page, "History"), "Revision 3", "running").waitFor();
  await row(panel(page, "History"), "Revision 4", "failed").waitFor();
  await pagesAgree();
  await inspect(page, "reverted");
  await (await dryRun(page, "Roll back")).locator("ins", { hasText: "version 3" }).waitFor();
  await confirm(page, "Roll back");
  await hasState(page, "active");
  await visit(page, "units/web@1.service", "web@1.service");
  await button(page, "Scale").waitFor();
  assert.equal(await button(page, "Stop").count(), 0);
}

async function scaleHasAnAuthorAndTrueNumbers() {
  await visit(page, "units/web@.service", "web@.service");
  await act(page, "Scale", /web@5/, { Replicas: "5" });
  await sees(page, "5 of 5 instances run");
  await pagesAgree();
  await shell("m1", "muster unit scale --yes web@ 3 && muster unit stop --yes web@");
  await sees(page, "0 of 3 instances run");
  await shell("m1", "muster unit scale --yes web@ 0");
  await hasState(page, "no replicas");
  await pagesAgree();
}

async function timelineLinkKeepsItsMoment() {
  const events = (await shell("m1", "muster -o json timeline")).split("\n").map((line) => JSON.parse(line));
  const { time } = events.find(({ text }) => text.includes("from 3 to 5"));
  await visit(page, "timeline?q=ann", "Timeline");
  await page.getByLabel("Time to go to").fill(new Date(Date.parse(time) + 9 * 3_600_000).toISOString().slice(0, 16));
  await button(page, "Go to").click();
  await page.waitForURL(/until=/);
  await sees(page.getByRole("region", { name: "Events up to" }), "from 3 to 5");
  const later = await page.context().newPage();
  await later.clock.install({ time: Date.now() + 3 * 3_600_000 });
  await later.goto(page.url());
  await sees(later.getByRole("region", { name: "Events up to" }), "from 3 to 5");
  await later.close();
}

async function openKeyFollowsOtherClients() {
  await shell("m1", "muster kv set /app/colour red");
  await visit(page, "store?key=/app/colour", "Store");
  await sees(page.getByLabel("Value of the key"), "red");
  await shell("m1", "muster kv set /app/colour green");
  await sees(page.getByLabel("Value of the key"), "green");
  await shell("m1", "muster kv rm /app/colour");
  await sees(page, "key /app/colour not found");
  await row(panel(page, "History"), "delete").waitFor();
  await act(page, "Restore", /create/, { Value: "green" });
  assert.equal(await shell("m1", "muster kv get /app/colour && muster kv rm /app/colour >/dev/null"), "green");
  await visit(page, "store?key=/app", "Store");
  await sees(page, "The directory is empty.");
  await act(page, "Delete", /delete \/app,/);
  await assert.rejects(shell("m1", "muster kv ls /app"));
}

async function pauseOfAMachineIsShownAndEnded() {
  await shell("m1", "muster reboot pause --machine m2 --reason audit");
  await visit(page, "reboots", "Reboots");
  await sees(page, "m2 is paused: audit");
  await visit(page, "machines/m2", "m2");
  await act(page, "End pause", /m2.*audit/);
  assert.doesNotMatch(await shell("m1", "muster reboot status"), /audit/);
}

async function heartbeatNamesEachMachine() {
  await shell("m1", "muster heartbeat expect dump --every 2h50m --grace 10min --machine m1 --machine m2");
  await shell("m1", "muster heartbeat --name dump -- true");
  await shell("m2", "muster heartbeat --name dump -- false || true");
  await visit(page, "heartbeats", "Heartbeats");
  await row(panel(page, "Expected"), "2 h 50 min", "10 min", "m2 failed", "m1 on time").waitFor();
  await inspect(page, "results");
  await page.getByLabel("Filter heartbeats").fill("other");
  await page.getByRole("list", { name: "Problems" }).waitFor({ state: "detached" });
}

await runSteps([
  prepareCluster,
  conflictOfARolloutShowsBothFiles,
  revertedUpdateMarksItsRevisions,
  scaleHasAnAuthorAndTrueNumbers,
  timelineLinkKeepsItsMoment,
  openKeyFollowsOtherClients,
  pauseOfAMachineIsShownAndEnded,
  heartbeatNamesEachMachine,
]);
