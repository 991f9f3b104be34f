// A reboot group's queue with its predicted times.

import type { RebootGroup, RebootPlan, RebootStatus } from "../api";
import { machineName } from "../cluster";
import { useFetched } from "../fetched";
import { clock } from "../format";
import { session, withQuery } from "../http";
import { type Column, Table } from "./Table";
import { ActionButton } from "./actions";
import { Age, ErrorNote, MachineLink, State } from "./basics";

const MAX_LISTED_MOVES = 3;
/** Predicted times move on while nothing else changes. */
const PLAN_POLL_INTERVAL_MS = 30_000;

export function RebootPhase({ status }: { status: RebootStatus }) {
  const isWaiting = /^(requested|waiting)/.test(status.phase);
  const tone = status.stuck ? "error" : isWaiting ? "idle" : "busy";
  return <State label={status.stuck ? "stuck" : status.phase.replaceAll("-", " ")} tone={tone} />;
}

export function GroupStatus({ group, isNamed }: { group: RebootGroup; isNamed?: boolean }) {
  const until = group.paused_until ? ` until ${clock(group.paused_until)}` : "";
  return (
    <p class="note">
      {isNamed && `Group ${group.id}: `}
      {group.available} of {group.max} {group.max === 1 ? "slot" : "slots"} free.{" "}
      {group.paused !== null && <State label={`Paused${until}: ${group.paused}`} tone="held" />}
      {group.patch && <span> The {group.patch.text}.</span>}
    </p>
  );
}

export function FreeLockButton({ group, status }: { group: RebootGroup; status: RebootStatus }) {
  if (!status.holds || !session.value?.rights.reboots) return null;
  return (
    <ActionButton
      verb="Free lock"
      title={`Free the reboot lock of ${machineName(status.machine)}`}
      action={() => ({ action: "free_lock", group: group.id, machine: status.machine })}
      isDisruptive
    />
  );
}

const withMachineNames = (text: string) => text.replace(/\b[0-9a-f]{32}\b/g, machineName);

function describeMoves(moves: RebootPlan["turns"][number]["moves"]): string {
  const listed = moves.slice(0, MAX_LISTED_MOVES).map(([unit, to]) => `${unit} to ${machineName(to)}`);
  const more = moves.length > listed.length ? ` and ${moves.length - listed.length} more` : "";
  return moves.length > 0 ? `moves ${listed.join(", ")}${more}` : "";
}

export function RebootQueue({ group, maxRows }: { group: RebootGroup; maxRows?: number }) {
  const path = group.machines.length > 0 ? withQuery("reboot-plan", { group: group.id }) : null;
  const plan = useFetched<RebootPlan>(path, group, PLAN_POLL_INTERVAL_MS);
  const turns = new Map(plan.data?.turns.map((turn) => [turn.machine, turn]));
  const planned = ({ machine, holds }: RebootStatus) => {
    const turn = turns.get(machine);
    // The plan's times assume that the reboots are resumed now.
    if (turn?.from && !holds && group.paused !== null && !group.paused_until) return "paused";
    return turn?.from ? clock(turn.from).slice(0, -3) : turn?.blocked_by ? "blocked" : "–";
  };
  const details = (status: RebootStatus) => {
    const turn = turns.get(status.machine);
    const parts = [status.holds && "holds the lock", status.reason, turn?.blocked_by ?? status.waits_for, describeMoves(turn?.moves ?? [])];
    return (
      <div class="spread">
        <span>{withMachineNames(parts.filter(Boolean).join("; "))}</span>
        <FreeLockButton group={group} status={status} />
      </div>
    );
  };
  const columns: Column<RebootStatus>[] = [
    { title: "Machine", class: "name", cell: (status) => <MachineLink id={status.machine} /> },
    { title: "Phase", class: "phase", cell: (status) => <RebootPhase status={status} /> },
    { title: "Planned", class: "number", cell: planned },
    { title: "For", class: "number optional", cell: (status) => <Age time={status.since} /> },
    { title: "Details", class: "text", cell: details },
  ];
  const rows = group.machines.slice(0, maxRows);
  return (
    <>
      <Table label="reboots" columns={columns} rows={rows} rowKey={(status) => status.machine} empty="No reboot is requested." />
      {plan.error && <ErrorNote>no plan: {plan.error.message}</ErrorNote>}
    </>
  );
}
