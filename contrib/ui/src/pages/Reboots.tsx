// The reboot groups, each with its lock, queue and plan.

import type { RebootGroup } from "../api";
import { useCluster } from "../cluster";
import { type Column, Table } from "../components/Table";
import { ActionButton } from "../components/actions";
import { MachineLink, Note, PageHeader, Panel } from "../components/basics";
import { GroupStatus, RebootQueue } from "../components/reboots";
import { session } from "../http";

const REQUIRED_COLUMNS: Column<[string, string]>[] = [
  { title: "Machine", class: "name", cell: ([id]) => <MachineLink id={id} /> },
  { title: "Reason", class: "text", cell: ([, reason]) => reason },
];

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
  const groups = useCluster().reboots.rows;
  return (
    <>
      <PageHeader title="Reboots" />
      {groups.length === 0 && <Note>There is no reboot group. A group appears when muster rebootd first runs.</Note>}
      {groups.map((group) => {
        const required = Object.entries(group.required);
        return (
          <Panel key={group.id} title={`Group ${group.id}`} aside={session.value?.rights.reboots && <PauseButton group={group} />}>
            <GroupStatus group={group} />
            <RebootQueue group={group} />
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
