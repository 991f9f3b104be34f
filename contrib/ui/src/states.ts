// How states look. Each tone has its own shape as well as its own colour (styles/states.css).

import type { Machine, UnitRow } from "./api";

export type Tone = "ok" | "warning" | "error" | "busy" | "held" | "idle";

const STATES: Record<Tone, string[]> = {
  ok: ["healthy", "up", "active", "alive", "done", "succeeded", "on time"],
  warning: ["degraded", "pending", "unknown", "late", "reverting", "reverted", "interrupted", "no quorum"],
  error: ["failed", "unreachable", "unhealthy", "restarting", "overdue"],
  busy: ["running", "starting", "updating", "rebooting", "activating", "deactivating", "reloading", "refreshing"],
  held: ["cordoned", "paused", "canary", "waiting"],
  idle: [],
};
const TONES = new Map(Object.entries(STATES).flatMap(([tone, states]) => states.map((state) => [state, tone as Tone])));

export function toneOf(state: string): Tone {
  return TONES.get(state) ?? "idle";
}

/** The worst first. */
export const TONE_ORDER: Tone[] = ["error", "warning", "busy", "held", "ok", "idle"];

/** Returns the value by which a column of states sorts. */
export const byState = (label: string, tone = toneOf(label)) => `${TONE_ORDER.indexOf(tone)} ${label}`;

export const MACHINE_STATES: Machine["state"][] = ["healthy", "degraded", "unreachable", "rebooting", "cordoned", "drained"];

export const isTemplate = (name: string) => /@\.[a-z]+$/.test(name);

/** Returns `web@.service` for `web@1.service`, and any other name unchanged. */
export const templateOf = (name: string) => name.replace(/@.*(\.[a-z]+)$/, "@$1");

export function unitState(row: UnitRow): { label: string; tone: Tone } {
  if (isTemplate(row.name)) return { label: row.replicas === 0 ? "no replicas" : "template", tone: row.attention ? "warning" : "idle" };
  const label = row.active || row.attention || row.desired === "launched" ? row.state : "inactive";
  return { label, tone: row.attention && toneOf(label) !== "error" ? "warning" : toneOf(label) };
}

export const attentionFirst = (rows: UnitRow[]) => [...rows.filter((row) => row.attention), ...rows.filter((row) => !row.attention)];

/** Failed units first, then the most recent change first. */
export function byUrgency(a: UnitRow, b: UnitRow): number {
  const [aSince, bSince] = [a.since ?? "", b.since ?? ""];
  return Number(b.active === "failed") - Number(a.active === "failed") || Number(bSince > aSince) - Number(bSince < aSince);
}

/** Whether systemd's state counts as running, as in `ActiveState::is_running` on the server. */
export const isRunning = (active: string) => ["active", "reloading", "refreshing"].includes(active);
