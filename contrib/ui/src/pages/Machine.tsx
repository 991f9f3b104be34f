// One machine.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import type { MachineDetail, Machine as MachineRow, RebootGroup, Resources, UnitRow } from "../api";
import { machineName, useCluster } from "../cluster";
import { Causes, EventsPanel, useSubjectEvents } from "../components/Events";
import { LogsPanel } from "../components/Logs";
import { ProblemList } from "../components/Problems";
import { Table } from "../components/Table";
import { ActionButton } from "../components/actions";
import { Clock, Facts, Loaded, Meter, Note, PageHeader, Panel, Select, State, WithCommands } from "../components/basics";
import { MachinePause, RebootButton, RebootControls, RebootPhase, isRebootPending } from "../components/reboots";
import { UnitTable } from "../components/tables";
import { useFetched } from "../fetched";
import { bytes, clock, cores, duration } from "../format";
import { session, withQuery } from "../http";
import type { Route } from "../router";
import { attentionFirst } from "../states";
import { HEARTBEAT_COLUMNS } from "./Heartbeats";
import { metadataPairs } from "./Machines";

const POLL_INTERVAL_MS = 5_000;

function Actions({ machine }: { machine: MachineRow }) {
  const button = (verb: string, action: "drain" | "undrain" | "cordon" | "uncordon") => (
    <ActionButton
      verb={verb}
      title={`${verb} ${machine.name}`}
      action={() => ({ action, machine: machine.id })}
      isDisruptive={action === "drain"}
    />
  );
  return (
    <>
      {!machine.drained && (machine.cordoned ? button("Uncordon", "uncordon") : button("Cordon", "cordon"))}
      {machine.drained ? button("Undrain", "undrain") : button("Drain", "drain")}
    </>
  );
}

function Capacity({ machine, detail }: { machine: MachineRow; detail?: MachineDetail }) {
  const usage = useFetched<Resources>(machine.present ? withQuery("machine-usage", { id: machine.id }) : null, null, POLL_INTERVAL_MS);
  const { capacity, claimed } = machine;
  const meter = (
    label: string,
    value: number | undefined,
    max: number | null | undefined,
    format: typeof bytes,
  ): [string, ComponentChildren] => [
    label,
    value !== undefined && (max ? <Meter label={label} value={value} max={max} format={format} /> : format(value)),
  ];
  return (
    <Panel title="Capacity">
      <Facts
        facts={[
          meter("CPU claimed", claimed?.cpu_millis, capacity?.cpu_millis, cores),
          meter("CPU in use", usage.data?.cpu_millis, (detail?.cpus ?? 0) * 1000, cores),
          meter("Memory claimed", claimed?.memory_bytes, capacity?.memory_bytes, bytes),
          meter("Memory in use", usage.data?.memory_bytes, detail?.memory_bytes, bytes),
        ]}
      />
      {!capacity && <Note>The machine announces no capacity.</Note>}
      {usage.error && <Note>The use is unknown: {usage.error.message}</Note>}
    </Panel>
  );
}

function Reboots({ id, groups, lastReboot }: { id: string; groups: RebootGroup[]; lastReboot?: string }) {
  const group = groups.find((group) => group.machines.some((status) => status.machine === id));
  const status = group?.machines.find((status) => status.machine === id);
  const required = groups.map((group) => group.required[id]).find((reason) => reason !== undefined);
  return (
    <Panel title="Reboots" aside={group && status && <RebootControls group={group} status={status} />}>
      {groups.map((group) => id in group.pauses && <MachinePause key={group.id} group={group} machine={id} />)}
      <Facts
        facts={[
          ["Phase", status ? <RebootPhase status={status} /> : required === undefined ? "none requested" : "needed, but not requested"],
          ["Group", group?.id],
          ["Lock", status?.holds && "held"],
          ["Reason", status?.reason ?? required],
          ["Waits for", status?.waits_for && <WithCommands text={status.waits_for} />],
          ["Last reboot", lastReboot && <Clock time={lastReboot} />],
        ]}
      />
    </Panel>
  );
}

function Certificate({ certificate }: Pick<MachineDetail, "certificate">) {
  if (!certificate) return <Note>The cluster's authority has issued no certificate to this machine.</Note>;
  const left = Date.parse(certificate.until) - Date.now();
  const validity = left > 0 ? <State label={`valid for ${duration(left)}`} tone="ok" /> : <State label="expired" tone="error" />;
  return (
    <Facts
      facts={[
        ["State", validity],
        ["Names", certificate.names.join(", ")],
        ["Issued", clock(certificate.since)],
        ["Expires", clock(certificate.until)],
      ]}
    />
  );
}

function MachineLogs({ id, units }: { id: string; units: UnitRow[] }) {
  const [chosen, setChosen] = useState("");
  const options = units.map(({ name }) => ({ value: name, label: name }));
  if (session.value?.rights.units) options.unshift({ value: "", label: "Muster's services" });
  const current = options.find(({ value }) => value === chosen) ?? options[0];
  return current ? (
    <LogsPanel machine={id} unit={current.value || undefined}>
      <Select label="Source of the log" value={current.value} options={options} onChange={setChosen} />
    </LogsPanel>
  ) : null;
}

export function Machine({ name }: Route) {
  const cluster = useCluster();
  const machine = cluster.machines.get(name) ?? cluster.machines.rows.find((row) => row.name === name);
  const id = machine?.id ?? name;
  const units = cluster.units.rows.filter((row) => row.machine === id);
  const version = JSON.stringify([machine?.state, cluster.events.findLast((event) => event.machine === id)?.index]);
  const detail = useFetched<MachineDetail>(machine ? withQuery("machine", { id }) : null, version, POLL_INTERVAL_MS);
  const timeline = useSubjectEvents({ machine: id }, version);
  const events = <EventsPanel subject={{ machine: id }} timeline={timeline} />;
  if (!machine) {
    return (
      <>
        <PageHeader title={machineName(id)} />
        <Note>The cluster has no such machine now.</Note>
        {events}
      </>
    );
  }
  const lastReboot = timeline.data?.events.findLast((event) => event.kind === "reboot_started")?.time;
  const isRequested = cluster.reboots.rows.some((group) =>
    group.machines.some((status) => status.machine === id && isRebootPending(status)),
  );
  const problems = cluster.summary!.problems.filter((problem) => problem.machine === id);
  const metadata = metadataPairs(machine).map((pair) => <code class="tag">{pair}</code>);
  return (
    <>
      <PageHeader title={machine.name} status={<State label={machine.state} />}>
        {session.value?.rights.machines && <Actions machine={machine} />}
        {!isRequested && <RebootButton machine={id} />}
      </PageHeader>
      <div class="columns">
        <div>
          <Panel title="State and cause">
            <ProblemList problems={problems} />
            {machine.note && machine.note !== machine.state && (
              <p class="note reason">
                <WithCommands text={machine.note} />
              </p>
            )}
            <Causes subject={{ machine: id }} version={version} />
            <Facts
              facts={[
                ["ID", <code>{id}</code>],
                ["Addresses", machine.addresses.join(", ")],
                ["Version", machine.version],
                ["Metadata", metadata.length > 0 && metadata],
              ]}
            />
          </Panel>
          <Panel title="Units">
            <UnitTable rows={attentionFirst(units)} without="Machine" pageSize={10} empty="No unit is placed here." />
          </Panel>
          <MachineLogs id={id} units={units} />
        </div>
        <div>
          <Capacity machine={machine} detail={detail.data} />
          <Panel title="Heartbeats">
            <Loaded from={detail}>
              {({ heartbeats }) => (
                <Table
                  label="heartbeats"
                  columns={HEARTBEAT_COLUMNS}
                  rows={heartbeats}
                  rowKey={(beat) => beat.name}
                  pageSize={10}
                  empty="None."
                />
              )}
            </Loaded>
          </Panel>
          <Reboots id={id} groups={cluster.reboots.rows} lastReboot={lastReboot} />
          <Panel title="Certificate">
            <Loaded from={detail}>{({ certificate }) => <Certificate certificate={certificate} />}</Loaded>
          </Panel>
          {events}
        </div>
      </div>
    </>
  );
}
