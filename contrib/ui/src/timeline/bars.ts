// Turns events into one sequence of states per machine or unit. No I/O and no clock.

import type { MachineId, TimelineEvent } from "../api";

/** A state that lasts until the next bar of its row begins. */
export interface Bar {
  /** Milliseconds since 1970. */
  from: number;
  state: string;
  /** Where the unit is in this state; null for a machine's bar, or if that is several machines or none. */
  machine: MachineId | null;
}

/** A unit that has different states on several machines shows the first of these. */
const UNIT_STATE_ORDER = ["failed", "active", "activating", "pending", "unknown", "inactive", "removed"];

const rank = (state: string) => UNIT_STATE_ORDER.indexOf(state) + 1 || Infinity;

function append(rows: Map<string, Bar[]>, id: string, bar: Bar) {
  const bars = rows.get(id) ?? [];
  rows.set(id, bars);
  const last = bars.at(-1);
  // A new leader's clock may be behind that of the previous one.
  if (last?.state !== bar.state || last.machine !== bar.machine) bars.push({ ...bar, from: Math.max(bar.from, last?.from ?? 0) });
}

export function machineBars(events: TimelineEvent[]): Map<MachineId, Bar[]> {
  const rows = new Map<string, Bar[]>();
  for (const { unit, machine, state, time } of events) {
    // A machine's events say nothing of its units, so they cannot tell "healthy" from "degraded".
    if (!unit && machine && state)
      append(rows, machine, { from: Date.parse(time), state: state === "healthy" ? "up" : state, machine: null });
  }
  return rows;
}

export function unitBars(events: TimelineEvent[]): Map<string, Bar[]> {
  const rows = new Map<string, Bar[]>();
  const copiesByUnit = new Map<string, Map<MachineId | null, string>>();
  for (const { unit, machine, state: reported, kind, time } of events) {
    if (!unit) continue;
    const state = kind === "unit_removed" ? "removed" : reported === "unreachable" ? "unknown" : reported;
    const copies = copiesByUnit.get(unit) ?? new Map<MachineId | null, string>();
    copiesByUnit.set(unit, copies);
    // A new placement outdates the failures of earlier copies. A copy that still runs reports its own end.
    if (kind === "unit_placed" || kind === "unit_moved" || (state && !machine)) {
      for (const [other, otherState] of copies) if (otherState !== "active" || state === "removed") copies.delete(other);
    }
    // Machines stop a unit after its record was removed.
    if (!state || (state === "inactive" && copies.get(null) === "removed")) continue;
    copies.delete(null);
    copies.set(machine, state);
    const shown = [...copies.values()].reduce((a, b) => (rank(b) < rank(a) ? b : a));
    const places = [...copies].filter(([, other]) => other === shown);
    append(rows, unit, { from: Date.parse(time), state: shown, machine: places.length === 1 ? places[0]![0] : null });
  }
  return rows;
}

export function barAt(bars: Bar[], time: number): Bar | undefined {
  return bars.findLast((bar) => bar.from <= time);
}

/** Returns the bars that overlap the range. */
export function barsWithin(bars: Bar[], since: number, until: number): Bar[] {
  return bars.filter((bar, index) => bar.from <= until && (bars[index + 1]?.from ?? Infinity) > since);
}
