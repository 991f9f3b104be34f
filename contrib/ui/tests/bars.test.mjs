// Tests how events become the timeline's bars.

import { transformSync } from "esbuild";
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

const { code } = transformSync(readFileSync(new URL("../src/timeline/bars.ts", import.meta.url), "utf8"), { loader: "ts" });
const { barAt, barsWithin, machineBars, unitBars } = await import(`data:text/javascript,${encodeURIComponent(code)}`);

/** Each of `steps` is "KIND MACHINE STATE", with "-" for none. They are one second apart. */
function events(unit, steps) {
  return steps.map((step, second) => {
    const [kind, machine, state] = step.split(" ").map((word) => (word === "-" ? null : word));
    return { unit, kind, machine, state, time: new Date(second * 1000).toISOString() };
  });
}

const unitStates = (...steps) =>
  unitBars(events("a", steps))
    .get("a")
    .map((bar) => `${bar.state} ${bar.machine ?? "-"}`);

test("a unit keeps running when its old copy stops after a move", () => {
  const states = unitStates("unit_started m1 active", "unit_moved m2 -", "unit_started m2 active", "unit_stopped m1 inactive");
  assert.deepEqual(states, ["active m1", "active -", "active m2"]);
});

test("a move ends the failure on the old machine", () => {
  assert.deepEqual(unitStates("unit_failed m1 failed", "unit_moved m2 -", "unit_started m2 active"), ["failed m1", "active m2"]);
});

test("a global unit has failed while one of its copies has", () => {
  const states = unitStates("unit_failed m1 failed", "unit_started m2 active", "unit_started m1 active");
  assert.deepEqual(states, ["failed m1", "active -"]);
});

test("a unit is pending until a machine reports it, and ends when it is removed", () => {
  const states = unitStates(
    "unit_pending - pending",
    "unit_starting m1 activating",
    "unit_started m1 active",
    "unit_removed - inactive",
    "unit_stopped m1 inactive",
  );
  assert.deepEqual(states, ["pending -", "activating m1", "active m1", "removed -"]);
});

test("a range includes the bar that began before it", () => {
  const steps = ["machine_up m1 healthy", "machine_up m1 healthy", "machine_lost m1 unreachable", "machine_up m1 healthy"];
  const bars = machineBars([...events(null, steps), ...events("a", ["unit_failed m1 failed"])]).get("m1");
  assert.deepEqual(
    barsWithin(bars, 1500, 2500).map((bar) => bar.from),
    [0, 2000],
  );
  assert.equal(barAt(bars, 2000).state, "unreachable");
  assert.equal(barAt(bars, -1), undefined);
  assert.equal(bars.length, 3);
});
