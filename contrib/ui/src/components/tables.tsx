// The tables that appear on more than one page.

import type { Member, UnitRow } from "../api";
import { machineName, useCluster } from "../cluster";
import { milliseconds, number } from "../format";
import { byState, unitState } from "../states";
import { type Column, Table, byAge } from "./Table";
import { Age, MachineLink, State, UnitLink, WithCommands } from "./basics";

const DESIRED = { launched: "started", loaded: "stopped", inactive: "unloaded" };

export const desiredLabel = (desired: UnitRow["desired"]) => desired && DESIRED[desired];

export function UnitStateCell({ row }: { row: UnitRow }) {
  const detail = row.state === row.active && row.sub !== row.active && row.sub !== "dead" && row.sub;
  return (
    <>
      <State {...unitState(row)} /> <span class="muted optional">{detail}</span>
    </>
  );
}

const UNIT_COLUMNS: Column<UnitRow>[] = [
  { title: "Unit", sort: (row) => row.name, class: "name", cell: (row) => <UnitLink name={row.name} /> },
  { title: "State", sort: (row) => byState(unitState(row).label, unitState(row).tone), cell: (row) => <UnitStateCell row={row} /> },
  {
    title: "Desired",
    sort: (row) => desiredLabel(row.desired),
    class: "optional",
    cell: (row) => (row.adopted ? "adopted" : desiredLabel(row.desired)),
  },
  {
    title: "Machine",
    sort: (row) => row.machine && machineName(row.machine),
    class: "name",
    cell: (row) => <MachineLink id={row.machine} />,
  },
  { title: "For", sort: (row) => byAge(row.since), class: "number optional", cell: (row) => <Age time={row.since} /> },
  { title: "Reason", sort: (row) => row.note, class: "text", cell: (row) => row.note && <WithCommands text={row.note} /> },
];

export function UnitTable(props: { rows: UnitRow[]; empty: string; without?: string; pageSize?: number; resetKey?: string }) {
  const columns = UNIT_COLUMNS.filter((column) => column.title !== props.without);
  return <Table {...props} label="units" columns={columns} rowKey={(row) => row.id} />;
}

/** Without a quorum no member works, and a former leader leads nobody. */
const memberColumns = (hasQuorum: boolean): Column<Member>[] => [
  { title: "Member", sort: (member) => member.name, class: "name", cell: (member) => member.name || member.id },
  {
    title: "State",
    sort: (member) => Number(member.healthy),
    cell: (member) => <State label={!member.healthy ? "unreachable" : hasQuorum ? "healthy" : "no quorum"} />,
  },
  {
    title: "Role",
    sort: (member) => (member.leader ? "leader" : member.role),
    cell: (member) =>
      !hasQuorum || !member.healthy ? (
        member.role
      ) : member.leader ? (
        <strong>leader</strong>
      ) : member.role === "voter" ? (
        "follower"
      ) : (
        member.role
      ),
  },
  { title: "Lag", sort: (member) => member.lag, class: "number", cell: (member) => (member.lag === null ? "–" : number(member.lag)) },
];

const MEMBER_DETAIL_COLUMNS: Column<Member>[] = [
  {
    title: "Round trip",
    sort: (member) => member.round_trip_ms,
    class: "number optional",
    cell: (member) => (member.round_trip_ms === null ? "–" : milliseconds(member.round_trip_ms)),
  },
  { title: "Version", sort: (member) => member.version, class: "optional", cell: (member) => member.version },
  { title: "Client URLs", sort: (member) => member.client_urls[0], class: "text", cell: (member) => member.client_urls.join(", ") },
];

export function MemberTable({ members, detailed }: { members: Member[]; detailed?: boolean }) {
  const columns = [...memberColumns(useCluster().summary?.health !== "no_quorum"), ...(detailed ? MEMBER_DETAIL_COLUMNS : [])];
  return <Table label="members" columns={columns} rows={members} rowKey={(row) => row.id} pageSize={9} empty="No member is known." />;
}
