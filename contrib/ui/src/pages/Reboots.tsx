// The reboot groups, each with its lock, queue and plan.

import { useState } from "preact/hooks";
import type { PatchedMachine, RebootGroup } from "../api";
import { machineName, useCluster } from "../cluster";
import { ProblemList } from "../components/Problems";
import { type Column, Table } from "../components/Table";
import { ActionButton } from "../components/actions";
import { Loaded, MachineLink, Note, PageHeader, Panel, Select, State, WithCommands } from "../components/basics";
import { GroupStatus, MachinePause, RebootButton, RebootQueue } from "../components/reboots";
import { useFetched } from "../fetched";
import { session, withQuery } from "../http";

const PATCH_POLL_INTERVAL_MS = 5_000;

const REQUIRED_COLUMNS: Column<[string, string]>[] = [
  { title: "Machine", class: "name", sort: ([id]) => machineName(id), cell: ([id]) => <MachineLink id={id} /> },
  {
    title: "Reason",
    class: "text",
    sort: ([, reason]) => reason,
    cell: ([id, reason]) => (
      <div class="spread">
        <span>{reason}</span>
        <RebootButton machine={id} reason={reason} />
      </div>
    ),
  },
];

const PATCH_COLUMNS: Column<PatchedMachine>[] = [
  { title: "Machine", class: "name", sort: (row) => machineName(row.machine), cell: (row) => <MachineLink id={row.machine} /> },
  { title: "Wave", class: "number", sort: (row) => row.wave, cell: (row) => row.wave },
  { title: "State", class: "phase", sort: (row) => row.state, cell: (row) => <State label={row.state} /> },
  { title: "Note", class: "text", sort: (row) => row.note, cell: (row) => row.note && <WithCommands text={row.note} /> },
];

function PatchRollout({ group }: { group: RebootGroup }) {
  const rollout = useFetched<{ machines: PatchedMachine[] }>(withQuery("patch", { group: group.id }), group, PATCH_POLL_INTERVAL_MS);
  return (
    <>
      <h3>Patch rollout</h3>
      <Loaded from={rollout}>
        {({ machines }) => (
          <Table
            label="patched machines"
            columns={PATCH_COLUMNS}
            rows={machines}
            rowKey={(row) => row.machine}
            pageSize={20}
            empty="No machine takes part."
          />
        )}
      </Loaded>
    </>
  );
}

function NewRequest() {
  const options = useCluster().machines.rows.map(({ id, name }) => ({ value: id, label: name }));
  const [chosen, setChosen] = useState("");
  const machine = (options.find(({ value }) => value === chosen) ?? options[0])?.value;
  return machine ? (
    <>
      <Select label="Machine to reboot" value={machine} options={options} onChange={setChosen} />
      <RebootButton machine={machine} />
    </>
  ) : null;
}

function PauseButton({ group }: { group: RebootGroup }) {
  return group.paused === null ? (
    <ActionButton
      verb="Pause reboots"
      title={`Pause the reboots of group ${group.id}`}
      fields={[{ label: "Reason", kind: "line", initial: "" }]}
      action={(reason) => ({ action: "pause_reboots", group: group.id, reason })}
    />
  ) : (
    <ActionButton
      verb="Resume reboots"
      title={`Resume the reboots of group ${group.id}`}
      action={() => ({ action: "resume_reboots", group: group.id })}
    />
  );
}

export function Reboots() {
  const { reboots, summary } = useCluster();
  const groups = reboots.rows;
  const problemsOf = ({ id }: RebootGroup) =>
    summary!.problems.filter(({ subject }) => subject.type === "reboot_group" && subject.name === id);
  return (
    <>
      <PageHeader title="Reboots">{session.value?.rights.reboots && <NewRequest />}</PageHeader>
      {groups.length === 0 && <Note>The reboot groups cannot be read. The overview says why.</Note>}
      {groups.map((group) => {
        const required = Object.entries(group.required);
        return (
          <Panel key={group.id} title={`Group ${group.id}`} aside={session.value?.rights.reboots && <PauseButton group={group} />}>
            <ProblemList problems={problemsOf(group)} />
            <GroupStatus group={group} />
            {Object.keys(group.pauses).map((machine) => (
              <MachinePause key={machine} group={group} machine={machine} />
            ))}
            <RebootQueue group={group} />
            {group.patch && <PatchRollout group={group} />}
            {required.length > 0 && (
              <>
                <h3>Needed, but not requested</h3>
                <Table label="needed reboots" columns={REQUIRED_COLUMNS} rows={required} rowKey={([id]) => id} pageSize={20} empty="" />
              </>
            )}
          </Panel>
        );
      })}
    </>
  );
}
