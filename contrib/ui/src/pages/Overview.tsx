// The first screen: whether the cluster is healthy, and if not, what is wrong and what to do.

import type { Problem } from "../api";
import { type Cluster, connection, useCluster } from "../cluster";
import { EventList } from "../components/Events";
import { MachineGrid, MachineLegend } from "../components/MachineGrid";
import { Note, Panel, WithCommands, useTitle } from "../components/basics";
import { GroupStatus, RebootQueue } from "../components/reboots";
import { MemberTable, UnitTable } from "../components/tables";
import { count, number } from "../format";
import { href } from "../router";
import { useSignal } from "../signal";
import { byUrgency, isRunning } from "../states";

const MAX_UNITS = 6;
const MAX_EVENTS = 16;
const MAX_REBOOTS = 4;
const MAX_REBOOT_GROUPS = 3;

const HEALTH = {
  healthy: { title: "Healthy", tone: "ok" },
  degraded: { title: "Degraded", tone: "warning" },
  no_quorum: { title: "No quorum", tone: "error" },
};

const PROBLEM_PAGES: Record<Problem["kind"], [label: string, href: string]> = {
  store: ["Store", href("store")],
  member: ["Store", href("store")],
  machine: ["Machines", href("machines", { state: "attention" })],
  unit: ["Units", href("units", { state: "attention" })],
  reboot: ["Reboots", href("reboots")],
  certificate: ["Certificates", href("machines")],
};

function Health({ cluster }: { cluster: Cluster }) {
  const { health, problems } = cluster.summary!;
  const isStale = useSignal(connection).state === "stale";
  const { title, tone } = isStale ? { title: `Last known: ${HEALTH[health].title}`, tone: "idle" } : HEALTH[health];
  useTitle(title);
  const figures: [label: string, part: number, total?: number][] = [
    ["machines present", cluster.machines.rows.filter((machine) => machine.present).length, cluster.machines.rows.length],
    ["units active", cluster.units.rows.filter((row) => isRunning(row.active)).length],
    ["members healthy", cluster.members.rows.filter((member) => member.healthy).length, cluster.members.rows.length],
  ];
  return (
    <div class={`panel health ${tone}`}>
      <div class="health-header">
        <h1 class={`state ${tone}`} aria-live="polite">
          {title}
        </h1>
        {figures.map(([label, part, total]) => (
          <p>
            <strong>{number(part)}</strong> {total !== undefined && `of ${number(total)} `}
            {label}
          </p>
        ))}
      </div>
      {problems.length > 0 && (
        <ul class="problems">
          {problems.map((problem) => (
            <li>
              <a href={PROBLEM_PAGES[problem.kind][1]}>{PROBLEM_PAGES[problem.kind][0]}</a>
              <p>
                <WithCommands text={problem.text} />{" "}
                <span class="muted advice">
                  <WithCommands text={problem.advice} />
                </span>
              </p>
            </li>
          ))}
        </ul>
      )}
    </div>
  );
}

function Reboots({ cluster }: { cluster: Cluster }) {
  const groups = cluster.reboots.rows.filter((group) => group.machines.length > 0 || group.paused !== null);
  const queued = groups.reduce((sum, group) => sum + group.machines.length, 0);
  const required = cluster.reboots.rows.reduce((sum, group) => sum + Object.keys(group.required).length, 0);
  return (
    <Panel title="Reboots" aside={<a href={href("reboots")}>{queued > 0 ? `Plan for ${count(queued, "machine")}` : "All groups"}</a>}>
      {groups.slice(0, MAX_REBOOT_GROUPS).map((group) => (
        <div key={group.id}>
          <GroupStatus group={group} isNamed />
          {group.machines.length > 0 && <RebootQueue group={group} maxRows={MAX_REBOOTS} />}
        </div>
      ))}
      {groups.length === 0 && <Note>No reboot is requested.</Note>}
      {required > 0 && <Note>A reboot is needed but not requested on {count(required, "machine")}.</Note>}
    </Panel>
  );
}

export function Overview() {
  const cluster = useCluster();
  const attention = cluster.units.rows.filter((row) => row.attention).sort(byUrgency);
  const hasMore = attention.length > MAX_UNITS;
  const unitsLink = (
    <a href={href("units", hasMore ? { state: "attention" } : {})}>{hasMore ? `All ${number(attention.length)}` : "All units"}</a>
  );
  const { events_error: eventsError, health } = cluster.summary!;
  return (
    <>
      <Health cluster={cluster} />
      <div class="columns">
        <div>
          <Panel title="Units that need attention" aside={unitsLink}>
            <UnitTable
              rows={attention.slice(0, MAX_UNITS)}
              without="Desired"
              empty={health === "no_quorum" ? "Unknown without a quorum." : "None. Every unit is in its desired state."}
            />
          </Panel>
          <Panel title="Machines" aside={<MachineLegend machines={cluster.machines.rows} />}>
            <MachineGrid machines={cluster.machines.rows} />
          </Panel>
          <Reboots cluster={cluster} />
        </div>
        <div>
          <Panel title="Store" aside={<a href={href("store")}>Details</a>}>
            <MemberTable members={cluster.members.rows} />
          </Panel>
          <Panel title="Last events" aside={<a href={href("timeline")}>Timeline</a>}>
            {eventsError ? (
              <Note>{eventsError}</Note>
            ) : (
              <div class="brief">
                <EventList events={cluster.events.slice(-MAX_EVENTS)} pageSize={MAX_EVENTS} />
              </div>
            )}
          </Panel>
        </div>
      </div>
    </>
  );
}
