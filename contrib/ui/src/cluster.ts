// The cluster's state as the event stream reports it. All pages read this one copy.

import type { Delta, Machine, MachineId, Member, RebootGroup, Snapshot, Summary, TimelineEvent, UnitRow } from "./api";
import { naturalKey } from "./format";
import { reloadSession } from "./http";
import { Signal, useSignal } from "./signal";
import { followStream } from "./stream";

const MAX_EVENTS = 200;
/** Interval at which ages such as "5 min" are drawn again. */
const AGE_INTERVAL_MS = 5_000;

/** Rows by id, in natural order of their names. Sorts only if a row is added or renamed. */
class RowSet<Row> {
  private entries = new Map<string, { key: string; row: Row }>();
  private order: { key: string; row: Row }[] | null = null;
  private sorted: Row[] | null = null;

  constructor(private nameOf: (row: Row) => string) {}

  get(id: string): Row | undefined {
    return this.entries.get(id)?.row;
  }

  get rows(): Row[] {
    this.order ??= [...this.entries.values()].sort((a, b) => (a.key < b.key ? -1 : a.key > b.key ? 1 : 0));
    return (this.sorted ??= this.order.map((entry) => entry.row));
  }

  apply(changes: Record<string, Row | null> = {}) {
    for (const [id, row] of Object.entries(changes)) {
      const entry = this.entries.get(id);
      this.sorted = null;
      if (row && entry && this.nameOf(entry.row) === this.nameOf(row)) {
        entry.row = row;
        continue;
      }
      this.order = null;
      if (row) this.entries.set(id, { key: `${naturalKey(this.nameOf(row))} ${id}`, row });
      else this.entries.delete(id);
    }
  }
}

function emptyCluster() {
  return {
    /** Null until the first snapshot. */
    summary: null as Summary | null,
    members: new RowSet<Member>((member) => member.name),
    machines: new RowSet<Machine>((machine) => machine.name),
    units: new RowSet<UnitRow>((unit) => unit.name),
    reboots: new RowSet<RebootGroup>((group) => group.id),
    /** Oldest first. */
    events: [] as TimelineEvent[],
  };
}

export type Cluster = ReturnType<typeof emptyCluster>;

export type Connection = { state: "connecting" } | { state: "live" } | { state: "stale"; error: string; lastContact: number | null };

export const connection = new Signal<Connection>({ state: "connecting" });
/** Increases when everything that was fetched may be outdated: after an action or a reconnection. */
export const generation = new Signal(0);

let cluster = emptyCluster();
const renderCount = new Signal(0);
let isRenderScheduled = false;

/** Renders at most once per frame, however many deltas arrive. */
function scheduleRender() {
  if (isRenderScheduled) return;
  isRenderScheduled = true;
  requestAnimationFrame(() => {
    isRenderScheduled = false;
    renderCount.set(renderCount.value + 1);
  });
}

function applyDelta(delta: Delta) {
  cluster.summary = delta.summary ?? cluster.summary;
  cluster.members.apply(delta.members);
  cluster.machines.apply(delta.machines);
  cluster.units.apply(delta.units);
  cluster.reboots.apply(delta.reboots);
  if (delta.events) cluster.events = [...cluster.events, ...delta.events].slice(-MAX_EVENTS);
  scheduleRender();
}

/** Follows the stream until the returned function is called, which also discards the data. */
export function followCluster(): () => void {
  let lastContact: number | null = null;
  const ages = setInterval(scheduleRender, AGE_INTERVAL_MS);
  const close = followStream("stream", {
    onEvent(name, data) {
      lastContact = Date.now();
      if (name === "delta") applyDelta(data as Delta);
      if (name !== "snapshot") return;
      if (cluster.summary) generation.set(generation.value + 1);
      cluster = emptyCluster();
      applyDelta(data as Snapshot);
      connection.set({ state: "live" });
    },
    onClose(error) {
      connection.set(error ? { state: "stale", error: error.message, lastContact } : { state: "connecting" });
      if (error && !error.isTemporary) reloadSession();
    },
  });
  return () => {
    close();
    clearInterval(ages);
    cluster = emptyCluster();
    connection.set({ state: "connecting" });
  };
}

export function useCluster(): Cluster {
  useSignal(renderCount);
  return cluster;
}

export function machineName(id: MachineId): string {
  return cluster.machines.get(id)?.name ?? id.slice(0, 8);
}
