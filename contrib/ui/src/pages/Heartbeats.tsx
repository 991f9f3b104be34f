// The expected heartbeats and the live ones, with their problems and those of notification channels.

import type { Heartbeats as HeartbeatLists } from "../api";
import { machineName, useCluster } from "../cluster";
import { ProblemList } from "../components/Problems";
import { type Column, Table } from "../components/Table";
import { Clock, FilterInput, Loaded, MachineLink, PageHeader, Panel, State } from "../components/basics";
import { useFetched } from "../fetched";
import { count, duration, exactDuration, matcher, naturalKey } from "../format";
import type { Route } from "../router";
import { byState, toneOf } from "../states";

const POLL_INTERVAL_MS = 5_000;
const MAX_LISTED_MACHINES = 5;

export const HEARTBEAT_COLUMNS: Column<HeartbeatLists["live"][number]>[] = [
  { title: "Name", sort: (beat) => beat.name, class: "name", cell: (beat) => beat.name },
  { title: "State", sort: (beat) => beat.state, cell: (beat) => <State label={beat.state} /> },
  { title: "Address", sort: (beat) => beat.address, class: "name", cell: (beat) => beat.address },
  {
    title: "Expires in",
    sort: (beat) => beat.seconds_left,
    class: "number optional",
    cell: (beat) => (beat.seconds_left === null ? "–" : duration(beat.seconds_left * 1000)),
  },
];

const LIVE_COLUMNS: typeof HEARTBEAT_COLUMNS = [
  ...HEARTBEAT_COLUMNS,
  { title: "Machine", class: "name", sort: (beat) => machineName(beat.machine), cell: (beat) => <MachineLink id={beat.machine} /> },
];

/** The result of each machine, the worst first. */
function Results({ machines }: Pick<HeartbeatLists["expected"][number], "machines">) {
  const results = Object.entries(machines).map(([id, state]) => ({ id, label: state.replace("_", " ") }));
  const order = ({ id, label }: (typeof results)[number]) => `${byState(label)} ${naturalKey(machineName(id))}`;
  results.sort((a, b) => (order(a) < order(b) ? -1 : 1));
  return (
    <>
      {results.slice(0, MAX_LISTED_MACHINES).map(({ id, label }) => (
        <div key={id}>
          <State label={`${machineName(id)} ${label}`} tone={toneOf(label)} />
        </div>
      ))}
      {results.length > MAX_LISTED_MACHINES && `and ${count(results.length - MAX_LISTED_MACHINES, "more machine")}`}
    </>
  );
}

const EXPECTED_COLUMNS: Column<HeartbeatLists["expected"][number]>[] = [
  { title: "Name", class: "name", sort: (row) => row.name, cell: (row) => <span>{row.name}</span> },
  { title: "State", sort: (row) => byState(row.state), cell: (row) => <State label={row.state.replace("_", " ")} /> },
  { title: "Every", class: "number", sort: (row) => row.every_seconds, cell: (row) => row.at ?? exactDuration(row.every_seconds) },
  { title: "Grace", class: "number optional", sort: (row) => row.grace_seconds, cell: (row) => exactDuration(row.grace_seconds) },
  { title: "Instances", class: "number optional", sort: (row) => row.instances, cell: (row) => `${row.instances} of ${row.min}` },
  { title: "Machines", class: "text", cell: (row) => <Results machines={row.machines} /> },
  {
    title: "Last beat",
    class: "text",
    sort: (row) => row.last?.at,
    cell: ({ last }) =>
      last && (
        <>
          <Clock time={last.at} /> {last.status > 0 && `with exit status ${last.status}`}
        </>
      ),
  },
];

export function Heartbeats({ query }: Route) {
  const allProblems = useCluster().summary!.problems.filter(({ subject }) => ["heartbeat", "channel"].includes(subject.type));
  const lists = useFetched<HeartbeatLists>("heartbeats", allProblems.length, POLL_INTERVAL_MS);
  const matches = matcher(query.q);
  const problems = allProblems.filter(({ text }) => matches(() => text));
  const isFound = (row: { name: string; machine?: string; machines?: object }) =>
    matches(() => [row.name, ...(row.machine ? [row.machine] : Object.keys(row.machines ?? {})).map(machineName)].join(" "));
  return (
    <>
      <PageHeader title="Heartbeats">
        <FilterInput label="Filter heartbeats" />
      </PageHeader>
      {problems.length > 0 && (
        <Panel title="Problems of heartbeats and notifications">
          <ProblemList problems={problems} />
        </Panel>
      )}
      <Loaded from={lists}>
        {({ expected, live }) => (
          <>
            <Panel title="Expected">
              <Table
                label="expected heartbeats"
                columns={EXPECTED_COLUMNS}
                rows={expected.filter(isFound)}
                rowKey={(row) => row.name}
                empty={query.q ? "None matches." : "None. Add one with muster heartbeat expect."}
              />
            </Panel>
            <Panel title="Alive">
              <Table
                label="heartbeats"
                columns={LIVE_COLUMNS}
                rows={live.filter(isFound)}
                rowKey={(beat) => `${beat.name}/${beat.machine}`}
                empty={query.q ? "None matches." : "None."}
              />
            </Panel>
          </>
        )}
      </Loaded>
    </>
  );
}
