// Tests the line endings of edits, and how rows become services.

import { buildSync } from "esbuild";
import assert from "node:assert/strict";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

function load(name) {
  const entryPoints = [fileURLToPath(new URL(`../src/${name}.ts`, import.meta.url))];
  const [{ text }] = buildSync({ entryPoints, bundle: true, format: "esm", write: false }).outputFiles;
  return import(`data:text/javascript,${encodeURIComponent(text)}`);
}

const { restoreLineEndings } = await load("lineEndings");
const { copyTones, serviceState, servicesOf } = await load("services");

test("an edit keeps each line's ending", () => {
  for (const [original, edited, expected] of [
    ["a\nb", "a\nc\n", "a\nc\n"],
    ["a\r\nb", "new\na\nc\nd\n", "new\r\na\r\nc\r\nd\r\n"],
    ["a\r\nb\nc\rd", "a\nb\nc\nd", "a\r\nb\nc\rd"],
    ["a\nb\r\nc\n", "a\nB\nc\n", "a\nB\r\nc\n"],
    ["a\nb\r\nc\n", "b\nc\n", "b\r\nc\n"],
    ["a\r\n", "", ""],
    ["a\r\n", "b\n".repeat(3_000), "b\r\n".repeat(3_000)],
  ]) {
    assert.equal(restoreLineEndings(original, edited), expected);
  }
});

function row(id, state, more) {
  const [name, machine] = id.split("/");
  return { id, name, machine, desired: "launched", active: state, state, healthy: state === "active", ...more };
}

test("a replica that moves counts once, and an unhealthy one degrades its service", () => {
  const rows = [row("a@.service/", ""), row("a@1.service/m1", "active"), row("a@1.service/m2", "starting")];
  const [service, ...others] = servicesOf([...rows, row("a@2.service/m1", "unhealthy", { attention: true })]);
  assert.deepEqual([copyTones(service), serviceState(service).label, others], [["ok", "error"], "degraded", []]);
});

test("a standby does not make its service wait", () => {
  const [service] = servicesOf([row("a.service/m1", "waiting", { global: true }), row("a.service/m2", "active", { global: true })]);
  assert.deepEqual([copyTones(service), serviceState(service).label], [["held", "ok"], "active"]);
});

test("a global unit counts on each machine, and a stopped one nowhere", () => {
  const global = ["m1", "m2"].map((machine) => row(`a.service/${machine}`, "active", { global: true }));
  assert.deepEqual(servicesOf([...global, row("b.service/m1", "inactive", { desired: "loaded" })]).map(copyTones), [["ok", "ok"], []]);
});

test("a service that is scaled to zero is no mere template", () => {
  const label = (more) => serviceState(servicesOf([row("a@.service/", "", more)])[0]).label;
  assert.deepEqual([label({ replicas: 0 }), label({})], ["no replicas", "template"]);
});
