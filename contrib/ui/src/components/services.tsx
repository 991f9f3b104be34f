// Services as rows, each with a bar of its healthy copies.

import { useState } from "preact/hooks";
import type { UnitRow, Update } from "../api";
import { machineName } from "../cluster";
import { count, number } from "../format";
import { type Service, copyTones, serviceState, singleRow } from "../services";
import { TONE_ORDER, type Tone, attentionFirst, byState } from "../states";
import { type Column, Table, byAge } from "./Table";
import { Age, MachineLink, State, UnitLink, WithCommands } from "./basics";
import { UnitStateCell, desiredLabel } from "./tables";

/** With more copies, a bar has one segment for each tone. */
const MAX_SEGMENTS = 12;
/** The service's own page lists all copies. */
const MAX_NESTED_ROWS = 100;
const BAR_ORDER: Tone[] = ["ok", ...TONE_ORDER.filter((tone) => tone !== "ok")];

export function HealthBar({ service }: { service: Service }) {
  const tones = copyTones(service);
  if (tones.length === 0) return null;
  const withTone = (tone: Tone) => tones.filter((other) => other === tone);
  const segments = BAR_ORDER.flatMap((tone) => {
    const alike = withTone(tone);
    const widths = tones.length <= MAX_SEGMENTS ? alike.map(() => 1) : [alike.length].filter(Boolean);
    return widths.map((flexGrow) => <span class={tone} style={{ flexGrow }} />);
  });
  return (
    <span class="meter">
      <span class="copies">{segments}</span>
      {number(withTone("ok").length)} of {number(tones.length)} healthy
    </span>
  );
}

export const revisionName = (revision: number | null) => (revision === null ? "an earlier revision" : `revision ${revision}`);

function describeUpdate({ revision, updated, replicas, failure }: Update): string {
  return failure
    ? `the update to ${revisionName(revision)} failed: ${failure}`
    : `${updated} of ${replicas} updated to ${revisionName(revision)}`;
}

/** A service, or with `row` one unit on one machine. */
type Line = Service & { row?: UnitRow };

const rowOf = (line: Line) => line.row ?? singleRow(line);
const machinesOf = (line: Line) => [...new Set(line.copies.flatMap((row) => row.machine ?? []))];
const lastChange = (line: Line) => line.copies.reduce((last, { since }) => (since && since > last ? since : last), "");

function desiredOf(line: Line) {
  const row = (line.template?.replicas === undefined && line.copies[0]) || line.template!;
  return row.adopted ? "adopted" : desiredLabel(row.desired);
}

function reasonOf(line: Line): string {
  const [single, update] = [rowOf(line), line.template?.update];
  if (single) return single.note;
  const copy = line.copies.find((row) => row.attention) ?? (update ? undefined : line.copies.find((row) => row.note));
  if (copy) return `${line.template || !copy.machine ? copy.name : machineName(copy.machine)}: ${copy.note || copy.state}`;
  return update ? describeUpdate(update) : "";
}

function healthyShare(line: Line) {
  const tones = copyTones(line);
  return tones.length > 0 ? tones.filter((tone) => tone === "ok").length / tones.length : null;
}

function Machines({ ids }: { ids: string[] }) {
  return ids.length > 1 ? <>{count(ids.length, "machine")}</> : <MachineLink id={ids[0] ?? null} />;
}

const COLUMNS: Column<Line>[] = [
  {
    title: "State",
    sort: (line) => byState(serviceState(line).label, serviceState(line).tone),
    cell: (line) => (rowOf(line) ? <UnitStateCell row={rowOf(line)!} /> : <State {...serviceState(line)} />),
  },
  { title: "Copies", class: "wide", sort: healthyShare, cell: (line) => !line.row && <HealthBar service={line} /> },
  { title: "Desired", class: "optional secondary", sort: desiredOf, cell: desiredOf },
  {
    title: "Machine",
    class: "optional place",
    sort: (line) => machinesOf(line).map(machineName).join(),
    cell: (line) => <Machines ids={machinesOf(line)} />,
  },
  {
    title: "For",
    class: "number optional secondary",
    sort: (line) => byAge(lastChange(line)),
    cell: (line) => <Age time={lastChange(line)} />,
  },
  {
    title: "Reason",
    class: "text",
    sort: reasonOf,
    cell: (line) =>
      reasonOf(line) && (
        <span class="clipped">
          <WithCommands text={reasonOf(line)} />
        </span>
      ),
  },
];

interface ServiceTableProps {
  services: Service[];
  empty: string;
  pageSize: number;
  without?: string[];
  resetKey?: string;
  /** Selects the copies to list. A service of which it selects only some is open at first. */
  matches?(row: UnitRow): boolean;
}

export function ServiceTable({ services, without = [], matches = () => true, ...table }: ServiceTableProps) {
  const [chosen, setChosen] = useState<Record<string, boolean>>({});
  const isOpen = (line: Line) => !rowOf(line) && (chosen[line.name] ?? !line.copies.every(matches));
  const name = (line: Line) => (
    <span class="tree">
      {!rowOf(line) && (
        <button
          type="button"
          aria-label={`Copies of ${line.name}`}
          aria-expanded={isOpen(line)}
          onClick={() => setChosen({ ...chosen, [line.name]: !isOpen(line) })}
        />
      )}
      <UnitLink name={line.name} />
    </span>
  );
  const nested = (line: Line) => {
    const rows = isOpen(line) ? line.copies.filter(matches) : [];
    return attentionFirst(rows)
      .slice(0, MAX_NESTED_ROWS)
      .map((row) => ({ name: row.name, copies: [row], row }));
  };
  const first: Column<Line> = { title: "Unit", class: "name", sort: (line) => line.name, cell: name };
  const columns = [first, ...COLUMNS.filter(({ title }) => !without.includes(title))];
  return (
    <Table<Line> {...table} label="units" columns={columns} rows={services} rowKey={(line) => line.row?.id ?? line.name} nested={nested} />
  );
}
