// A reboot group's queue with its predicted times.

import type { MachineId, RebootGroup, RebootPlan, RebootStatus } from "../api";
import { machineName } from "../cluster";
import { useFetched } from "../fetched";
import { clock } from "../format";
import { session, withQuery } from "../http";
import { type Column, Table, byAge } from "./Table";
import { ActionButton } from "./actions";
import { Age, ErrorNote, MachineLink, State, readable } from "./basics";

const MAX_LISTED_UNITS = 3;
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
      {group.patch && (
        <span class="rollout">
          <State label={`The ${readable(group.patch.text)}.`} tone={group.patch.stopped ? "error" : "busy"} />
        </span>
      )}
    </p>
  );
}

/** The pause of a single machine, and the button that ends it. */
export function MachinePause({ group, machine }: { group: RebootGroup; machine: MachineId }) {
  const [name, until] = [machineName(machine), group.pauses_until[machine]];
  return (
    <p class="note spread">
      <State label={`${name} is paused${until ? ` until ${clock(until)}` : ""}: ${group.pauses[machine]}`} tone="held" />
      {session.value?.rights.reboots && (
        <ActionButton
          verb="End pause"
          title={`Resume the reboots of ${name}`}
          action={() => ({ action: "resume_reboots", group: group.id, machine })}
        />
      )}
    </p>
  );
}

export function RebootButton({ machine, reason = "requested" }: { machine: MachineId; reason?: string }) {
  if (!session.value?.rights.reboots) return null;
  return (
    <ActionButton
      verb="Request reboot"
      title={`Reboot ${machineName(machine)}`}
      fields={[
        { label: "Reason", kind: "line", initial: reason },
        { label: "Ignore reboot windows and blackout dates", kind: "checkbox", initial: "" },
      ]}
      action={(reason, now) => ({ action: "request_reboot", machine, reason, now: now !== "" })}
      isDisruptive
    />
  );
}

export const isRebootPending = (status: RebootStatus) => !["locked", "answered"].includes(status.phase);

export function RebootControls({ group, status }: { group: RebootGroup; status: RebootStatus }) {
  if (!session.value?.rights.reboots) return null;
  const [name, target] = [machineName(status.machine), { group: group.id, machine: status.machine }];
  return (
    <>
      {group.cancellable.includes(status.machine) && !status.stuck && (
        <ActionButton verb="Cancel reboot" title={`Cancel the reboot of ${name}`} action={() => ({ action: "cancel_reboot", ...target })} />
      )}
      {status.holds && (
        <ActionButton
          verb="Free lock"
          title={`Free the reboot lock of ${name}`}
          action={() => ({ action: "free_lock", ...target })}
          isDisruptive
        />
      )}
    </>
  );
}

function describeUnits(verb: string, items: string[]): string {
  const listed = items.slice(0, MAX_LISTED_UNITS);
  const more = items.length > listed.length ? ` and ${items.length - listed.length} more` : "";
  return items.length > 0 ? `${verb} ${listed.join(", ")}${more}` : "";
}

export function RebootQueue({ group, maxRows }: { group: RebootGroup; maxRows?: number }) {
  const path = group.machines.length > 0 ? withQuery("reboot-plan", { group: group.id }) : null;
  const plan = useFetched<RebootPlan>(path, group, PLAN_POLL_INTERVAL_MS);
  const turns = new Map(plan.data?.turns.map((turn) => [turn.machine, turn]));
  const planned = ({ machine, holds }: RebootStatus) => {
    const turn = turns.get(machine);
    const isPausedWithoutEnd = (group.paused !== null && !group.paused_until) || (machine in group.pauses && !group.pauses_until[machine]);
    // The plan's times assume that the reboots are resumed now.
    if (turn?.from && !holds && isPausedWithoutEnd) return "paused";
    return turn?.from ? clock(turn.from).slice(0, -3) : turn?.blocked_by ? "blocked" : "–";
  };
  const details = (status: RebootStatus) => {
    const turn = turns.get(status.machine);
    const moves = turn?.moves.map(([unit, to]) => `${unit} to ${machineName(to)}`) ?? [];
    const effects = [describeUnits("moves", moves), describeUnits("takes down", turn?.stops ?? [])];
    const parts = [status.holds && "holds the lock", status.reason, turn?.blocked_by ?? status.waits_for, ...effects];
    return (
      <div class="spread">
        <span>{readable(parts.filter(Boolean).join("; "))}</span>
        <RebootControls group={group} status={status} />
      </div>
    );
  };
  const columns: Column<RebootStatus>[] = [
    {
      title: "Machine",
      sort: (status) => machineName(status.machine),
      class: "name",
      cell: (status) => <MachineLink id={status.machine} />,
    },
    { title: "Phase", sort: (status) => status.phase, class: "phase", cell: (status) => <RebootPhase status={status} /> },
    { title: "Planned", sort: (status) => turns.get(status.machine)?.from, class: "number", cell: planned },
    { title: "For", sort: (status) => byAge(status.since), class: "number optional", cell: (status) => <Age time={status.since} /> },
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
