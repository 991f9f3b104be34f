// The first screen: whether the cluster is healthy, and if not, what is wrong and what to do.

import type { TimelineEvent } from "../api";
import { type Cluster, connection, useCluster } from "../cluster";
import { EventList } from "../components/Events";
import { MachineGrid, MachineLegend } from "../components/MachineGrid";
import { ProblemList } from "../components/Problems";
import { Note, Panel, useTitle } from "../components/basics";
import { GroupStatus, RebootQueue } from "../components/reboots";
import { ServiceTable } from "../components/services";
import { MemberTable } from "../components/tables";
import { count, number } from "../format";
import { href } from "../router";
import { type Service, copyTones, needsAttention, servicesOf } from "../services";
import { useSignal } from "../signal";

const MAX_UNITS = 8;
const MAX_EVENTS = 16;
const MAX_REBOOTS = 4;
const MAX_REBOOT_GROUPS = 3;

const HEALTH = {
  healthy: { title: "Healthy", tone: "ok" },
  degraded: { title: "Degraded", tone: "warning" },
  no_quorum: { title: "No quorum", tone: "error" },
};

/** Keeps the last of equal events, so that a crash loop does not push the others out. */
function withoutRepeats(events: TimelineEvent[]): TimelineEvent[] {
  const latest = new Map<string, TimelineEvent>();
  for (const event of events) {
    const key = `${event.user} ${event.text}`;
    const earlier = latest.get(key);
    const { count, since } = earlier?.repeats ?? { count: 1, since: earlier?.time };
    latest.delete(key);
    latest.set(key, since ? { ...event, repeats: { count: count + 1, since } } : event);
  }
  return [...latest.values()];
}

function Health({ cluster, services }: { cluster: Cluster; services: Service[] }) {
  const { health, problems, omitted_problems: omitted } = cluster.summary!;
  const isStale = useSignal(connection).state === "stale";
  const { title, tone } = isStale ? { title: `Last known: ${HEALTH[health].title}`, tone: "idle" } : HEALTH[health];
  useTitle(title);
  const tones = services.flatMap(copyTones);
  // A copy that waits as intended, such as a standby, is neither healthy nor missing.
  const copies = tones.filter((tone) => tone !== "held");
  const waiting = health === "no_quorum" ? 0 : tones.length - copies.length;
  const figures: [label: string, part: number, total: number][] = [
    ["machines reachable", cluster.machines.rows.filter((machine) => machine.present).length, cluster.machines.rows.length],
    ["units healthy", copies.filter((tone) => tone === "ok").length, copies.length],
    [
      health === "no_quorum" ? "members reachable" : "members healthy",
      cluster.members.rows.filter((member) => member.healthy).length,
      cluster.members.rows.length,
    ],
  ];
  return (
    <div class={`panel health ${tone}`}>
      <div class="health-header">
        <h1 class={`state ${tone}`} aria-live="polite">
          {title}
        </h1>
        {/* Without a quorum, only the members are known. */}
        {figures
          .slice(health === "no_quorum" ? -1 : 0)
          .filter(([, , total]) => total > 0)
          .map(([label, part, total]) => (
            <p>
              <strong>{number(part)}</strong> of {number(total)} {label}
            </p>
          ))}
        {waiting > 0 && (
          <p>
            <strong>{number(waiting)}</strong> on standby or switched off
          </p>
        )}
      </div>
      <ProblemList problems={problems} omitted={omitted} />
    </div>
  );
}

function Reboots({ cluster }: { cluster: Cluster }) {
  const groups = cluster.reboots.rows.filter((group) => group.machines.length > 0 || group.paused !== null || group.patch);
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
  const services = servicesOf(cluster.units.rows).filter((service) => service.copies.length > 0);
  const urgency = (service: Service) =>
    needsAttention(service) ? 0 : service.template?.update ? 1 : service.copies.some((row) => row.desired === "launched") ? 2 : 3;
  const urgent = services
    .map((service) => ({
      service,
      rank: urgency(service),
      since: Date.parse(service.copies.find((row) => row.attention)?.since ?? "") || 0,
    }))
    .sort((a, b) => a.rank - b.rank || b.since - a.since);
  const { events_error: eventsError, health, is_loaded: isLoaded } = cluster.summary!;
  const suffix = health === "no_quorum" ? ", as last known" : "";
  return (
    <>
      <Health cluster={cluster} services={services} />
      <div class="columns">
        {isLoaded && (health !== "no_quorum" || cluster.machines.rows.length > 0) ? (
          <div>
            <Panel
              title={`Units${suffix}`}
              aside={<a href={href("units")}>{services.length > MAX_UNITS ? `All ${number(services.length)}` : "All units"}</a>}
            >
              <ServiceTable
                services={urgent.slice(0, MAX_UNITS).map(({ service }) => service)}
                without={["Desired", "Machine", "For"]}
                pageSize={MAX_UNITS}
                empty="There are no units. Start one with muster unit start FILE."
              />
            </Panel>
            <Panel title={`Machines${suffix}`} aside={<MachineLegend machines={cluster.machines.rows} />}>
              <MachineGrid machines={cluster.machines.rows} />
            </Panel>
            {health !== "no_quorum" && <Reboots cluster={cluster} />}
          </div>
        ) : (
          <div>
            <Panel title="Machines and units">
              <Note>Unknown until the store answers.</Note>
            </Panel>
          </div>
        )}
        <div>
          <Panel title="Store" aside={<a href={href("store")}>Details</a>}>
            <MemberTable members={cluster.members.rows} />
          </Panel>
          <Panel title="Last events" aside={<a href={href("timeline")}>Timeline</a>}>
            {eventsError ? (
              <Note>{eventsError}</Note>
            ) : (
              <div class="brief">
                <EventList events={withoutRepeats(cluster.events).slice(-MAX_EVENTS)} pageSize={MAX_EVENTS} />
              </div>
            )}
          </Panel>
        </div>
      </div>
    </>
  );
}
