// The CPU and memory that a unit's running copies use now.

import { useEffect, useState } from "preact/hooks";
import type { UnitRow, UnitUsage } from "../api";
import { machineName } from "../cluster";
import { type Column, Table } from "../components/Table";
import { Note, Panel } from "../components/basics";
import { useFetched } from "../fetched";
import { bytes, number } from "../format";
import { withQuery } from "../http";

const POLL_INTERVAL_MS = 3_000;
const MAX_MEASURED_COPIES = 50;
/** Proxies limit the length of an address; nginx to 8 KiB. */
const MAX_LIST_CHARACTERS = 6_000;

interface CopyUsage {
  label: string;
  /** Unknown before the second sample, and after a restart. */
  cores?: number;
  memory?: number;
  error?: string;
}

const percent = (cores?: number) => (cores === undefined ? "–" : `${(cores * 100).toFixed(1)} %`);
const size = (memory?: number) => (memory === undefined ? "–" : bytes(memory));

const COLUMNS: Column<CopyUsage>[] = [
  { title: "Copy", class: "name", sort: (copy) => copy.label, cell: (copy) => copy.label },
  { title: "CPU", class: "number", sort: (copy) => copy.cores, cell: (copy) => percent(copy.cores) },
  { title: "Memory", class: "number", sort: (copy) => copy.memory, cell: (copy) => size(copy.memory) },
];

function measure(row: UnitRow, [latest, earlier]: UnitUsage[]): CopyUsage {
  const [label, now, before] = [`${row.name} on ${machineName(row.machine!)}`, latest?.[row.id], earlier?.[row.id]];
  if (!now || "error" in now) return { label, error: now?.error };
  const isComparable = before && "cpu_us" in before && before.cpu_us <= now.cpu_us && before.measured_at_us < now.measured_at_us;
  const cores = isComparable ? (now.cpu_us - before.cpu_us) / (now.measured_at_us - before.measured_at_us) : undefined;
  return { label, cores, memory: now.memory_bytes };
}

export function UsagePanel({ copies }: { copies: UnitRow[] }) {
  let characters = 0;
  const measured = copies
    .slice(0, MAX_MEASURED_COPIES)
    .filter((row) => (characters += encodeURIComponent(row.id).length) < MAX_LIST_CHARACTERS);
  const [samples, setSamples] = useState<UnitUsage[]>([]);
  // The version asks for the second sample early.
  const { data, error } = useFetched<UnitUsage>(
    withQuery("unit-usage", { copies: measured.map((row) => row.id).join() }),
    samples.length > 0,
    POLL_INTERVAL_MS,
  );
  useEffect(() => data && setSamples((known) => [data, ...known.slice(0, 1)]), [data]);
  const rows = measured.map((row) => measure(row, error ? [] : samples));
  const total = (field: "cores" | "memory") => {
    const values = rows.flatMap((copy) => copy[field] ?? []);
    return values.length > 0 ? values.reduce((a, b) => a + b) : undefined;
  };
  const failed = rows.find((copy) => copy.error);
  return (
    <Panel title="CPU and memory">
      <div class="figures">
        <p>
          <strong>{percent(total("cores"))}</strong> of one core
        </p>
        <p>
          <strong>{size(total("memory"))}</strong> of memory
        </p>
      </div>
      {rows.length > 1 && <Table label="usage" columns={COLUMNS} rows={rows} rowKey={(copy) => copy.label} pageSize={6} empty="" />}
      {measured.length < copies.length && (
        <Note>
          Only {measured.length} of {number(copies.length)} copies are measured. Each instance's page shows its own use.
        </Note>
      )}
      {failed && (
        <Note>
          The use of {failed.label} is unknown: {failed.error}
        </Note>
      )}
      {error && <Note>The use is unknown: {error.message}</Note>}
    </Panel>
  );
}
