// Gathers the rows of units into services: a template with its instances, or a unit with its copies. No I/O.

import type { UnitRow } from "./api";
import { type Tone, isTemplate, templateOf, toneOf, unitState } from "./states";

export interface Service {
  name: string;
  template?: UnitRow;
  copies: UnitRow[];
}

export function servicesOf(rows: UnitRow[]): Service[] {
  const services = new Map<string, Service>();
  const templates = new Set(rows.map((row) => row.name).filter(isTemplate));
  for (const row of rows) {
    const template = templateOf(row.name);
    const name = templates.has(template) ? template : row.name;
    const service = services.get(name) ?? { name, copies: [] };
    services.set(name, service);
    if (templates.has(row.name)) service.template = row;
    else service.copies.push(row);
  }
  return [...services.values()];
}

/** Returns the service's only row, unless the service is meant to have several copies. */
export function singleRow({ template, copies }: Service): UnitRow | undefined {
  if (template) return copies.length === 0 ? template : undefined;
  return copies.length === 1 && !copies[0]!.global ? copies[0] : undefined;
}

/** Returns a tone for each copy that should run. A copy that moves has two rows, and counts once. */
export function copyTones({ copies }: Service): Tone[] {
  const tones = new Map<string, Tone>();
  for (const row of copies.filter((row) => row.desired === "launched" || row.adopted)) {
    const id = row.global || row.adopted ? row.id : row.name;
    if (tones.get(id) !== "ok") tones.set(id, row.healthy ? "ok" : unitState(row).tone);
  }
  return [...tones.values()];
}

export function serviceState(service: Service): { label: string; tone: Tone } {
  const single = singleRow(service);
  if (single) return unitState(single);
  const state = (label: string) => ({ label, tone: toneOf(label) });
  const { copies, template } = service;
  const [faulty, update] = [copies.find((row) => row.attention), template?.update?.state];
  if (faulty) return copies.some((row) => row.healthy) ? state("degraded") : unitState(faulty);
  if (update) return state(update === "running" ? "updating" : update === "failed" ? "degraded" : update);
  const started = copies.filter((row) => row.desired === "launched");
  // A standby beside a working copy is as it should be.
  const working = started.filter((row) => row.state !== "waiting");
  return unitState(working.find((row) => !row.healthy) ?? working[0] ?? started[0] ?? copies[0]!);
}

export const needsAttention = ({ template, copies }: Service) =>
  Boolean(template?.attention || template?.update?.failure) || copies.some((row) => row.attention);
