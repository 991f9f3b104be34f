// The list of machines.

import type { Machine, Resources } from "../api";
import { useCluster } from "../cluster";
import { type Column, Table, byAge } from "../components/Table";
import { Age, Choice, FilterInput, MachineLink, PageHeader, State, WithCommands } from "../components/basics";
import { bytes, cores, count, matcher } from "../format";
import { type Route, setQuery } from "../router";
import { MACHINE_STATES, byState } from "../states";

export const metadataPairs = (machine: Machine) => Object.entries(machine.metadata).map(([key, value]) => `${key}=${value}`);

const claimedShare = ({ claimed, capacity }: Machine, resource: keyof Resources) =>
  capacity?.[resource] ? (claimed?.[resource] ?? 0) / capacity[resource] : null;

function Claimed({ machine, resource }: { machine: Machine; resource: keyof Resources }) {
  const [claimed, capacity] = [machine.claimed?.[resource] ?? 0, machine.capacity?.[resource]];
  if (!capacity) return <>–</>;
  const format = resource === "cpu_millis" ? cores : bytes;
  return (
    <span class="meter" title={`${format(claimed)} of ${format(capacity)}`}>
      <progress aria-hidden="true" value={claimed} max={capacity} />
      {Math.round((100 * claimed) / capacity)} %
    </span>
  );
}

const COLUMNS: Column<Machine>[] = [
  { title: "Machine", sort: (machine) => machine.name, class: "name", cell: (machine) => <MachineLink id={machine.id} /> },
  { title: "State", sort: (machine) => byState(machine.state), cell: (machine) => <State label={machine.state} /> },
  { title: "Units", sort: (machine) => machine.active_units, class: "number", cell: (machine) => machine.active_units },
  {
    title: "CPU claimed",
    sort: (machine) => claimedShare(machine, "cpu_millis"),
    class: "optional",
    cell: (machine) => <Claimed machine={machine} resource="cpu_millis" />,
  },
  {
    title: "Memory claimed",
    sort: (machine) => claimedShare(machine, "memory_bytes"),
    class: "optional",
    cell: (machine) => <Claimed machine={machine} resource="memory_bytes" />,
  },
  { title: "Address", sort: (machine) => machine.addresses[0], class: "optional secondary", cell: (machine) => machine.addresses[0] },
  {
    title: "Since",
    sort: (machine) => byAge(machine.since),
    class: "number optional secondary",
    cell: (machine) => <Age time={machine.since} />,
  },
  {
    title: "Note and metadata",
    sort: (machine) => machine.note + metadataPairs(machine).join(" "),
    class: "text",
    cell: (machine) => (
      <>
        {machine.failing_units > 0 && <div>{count(machine.failing_units, "unit")} with a problem</div>}
        {machine.note && (
          <div>
            <WithCommands text={machine.note} />
          </div>
        )}
        <span class="muted">{metadataPairs(machine).join(" ")}</span>
      </>
    ),
  },
];

const FILTERS: { value: string; label: string; test(machine: Machine): boolean }[] = [
  { value: "", label: "All", test: () => true },
  { value: "attention", label: "Not healthy", test: (machine) => machine.state !== "healthy" },
  ...MACHINE_STATES.map((state) => ({
    value: state,
    label: state[0]!.toUpperCase() + state.slice(1),
    test: (machine: Machine) => machine.state === state,
  })),
];

export function Machines({ query }: Route) {
  const matches = matcher(query.q);
  const found = useCluster().machines.rows.filter((machine) =>
    matches(() => [machine.name, machine.id, machine.state, machine.note, ...machine.addresses, ...metadataPairs(machine)].join(" ")),
  );
  const filter = FILTERS.find(({ value }) => value === query.state) ?? FILTERS[0]!;
  const options = FILTERS.map((option) => ({ ...option, count: found.filter(option.test).length })).filter(
    ({ value, count }) => count > 0 || value === "" || value === filter.value,
  );
  return (
    <>
      <PageHeader title="Machines">
        <Choice label="State" value={filter.value} options={options} onChange={(state) => setQuery({ state })} />
        <FilterInput label="Filter machines" />
      </PageHeader>
      <div class="panel">
        <Table
          label="machines"
          columns={COLUMNS}
          rows={found.filter(filter.test)}
          rowKey={(machine) => machine.id}
          empty="No machine matches."
          pageSize={100}
          resetKey={`${filter.value} ${query.q}`}
        />
      </div>
    </>
  );
}
