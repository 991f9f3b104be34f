// The tables that appear on more than one page.

import type { Member, UnitRow } from "../api";
import { milliseconds, number } from "../format";
import { unitState } from "../states";
import { type Column, Table } from "./Table";
import { Age, MachineLink, State, UnitLink, WithCommands } from "./basics";

const DESIRED = { launched: "started", loaded: "stopped", inactive: "unloaded" };

export const desiredLabel = (desired: UnitRow["desired"]) => desired && DESIRED[desired];

function UnitStateCell({ row }: { row: UnitRow }) {
  const detail = row.sub !== row.active && row.sub;
  return (
    <>
      <State {...unitState(row)} /> <span class="muted optional">{detail}</span>
    </>
  );
}

const UNIT_COLUMNS: Column<UnitRow>[] = [
  { title: "Unit", class: "name", cell: (row) => <UnitLink name={row.name} /> },
  { title: "State", cell: (row) => <UnitStateCell row={row} /> },
  { title: "Desired", class: "optional", cell: (row) => (row.adopted ? "adopted" : desiredLabel(row.desired)) },
  { title: "Machine", class: "name", cell: (row) => <MachineLink id={row.machine} /> },
  { title: "For", class: "number optional", cell: (row) => <Age time={row.since} /> },
  { title: "Reason", class: "text", cell: (row) => row.note && <WithCommands text={row.note} /> },
];

export function UnitTable(props: { rows: UnitRow[]; empty: string; without?: string; pageSize?: number; resetKey?: string }) {
  const columns = UNIT_COLUMNS.filter((column) => column.title !== props.without);
  return <Table {...props} label="units" columns={columns} rowKey={(row) => row.id} />;
}

const MEMBER_COLUMNS: Column<Member>[] = [
  { title: "Member", class: "name", cell: (member) => member.name || member.id },
  { title: "State", cell: (member) => <State label={member.healthy ? "healthy" : "unreachable"} /> },
  { title: "Role", cell: (member) => (member.leader ? <strong>leader</strong> : member.role === "voter" ? "follower" : member.role) },
  { title: "Lag", class: "number", cell: (member) => (member.lag === null ? "–" : number(member.lag)) },
];

const MEMBER_DETAIL_COLUMNS: Column<Member>[] = [
  {
    title: "Round trip",
    class: "number optional",
    cell: (member) => (member.round_trip_ms === null ? "–" : milliseconds(member.round_trip_ms)),
  },
  { title: "Version", class: "optional", cell: (member) => member.version },
  { title: "Client URLs", class: "text", cell: (member) => member.client_urls.join(", ") },
];

export function MemberTable({ members, detailed }: { members: Member[]; detailed?: boolean }) {
  const columns = detailed ? [...MEMBER_COLUMNS, ...MEMBER_DETAIL_COLUMNS] : MEMBER_COLUMNS;
  return <Table label="members" columns={columns} rows={members} rowKey={(row) => row.id} pageSize={9} empty="No member is known." />;
}
