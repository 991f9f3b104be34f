// The schedule and the last runs of a job.

import type { Job } from "../api";
import { machineName } from "../cluster";
import { type Column, Table } from "../components/Table";
import { ActionButton } from "../components/actions";
import { Clock, MachineLink, Note, Panel, State, WithCommands } from "../components/basics";
import { duration } from "../format";
import { byState } from "../states";

type Run = Job["runs"][number];

const outcome = (run: Run) => run.end?.outcome ?? "running";
const tookMs = (run: Run) => (run.end ? run.end.seconds * 1000 : Date.now() - Date.parse(run.started));

const COLUMNS: Column<Run>[] = [
  { title: "Run", sort: (run) => run.number, cell: (run) => run.number },
  { title: "Result", class: "phase", sort: (run) => byState(outcome(run)), cell: (run) => <State label={outcome(run)} /> },
  { title: "Started", sort: (run) => run.started, cell: (run) => <Clock time={run.started} /> },
  { title: "Took", class: "number", sort: tookMs, cell: (run) => duration(tookMs(run)) },
  { title: "Machine", class: "name optional", sort: (run) => machineName(run.machine), cell: (run) => <MachineLink id={run.machine} /> },
  { title: "Cause", class: "optional secondary", sort: (run) => run.cause, cell: (run) => run.cause },
  {
    title: "Last line",
    class: "text",
    cell: ({ end }) =>
      end && (
        <>
          {end.result !== end.outcome && end.result}
          <code class="clipped" title={end.log.join("\n")}>
            {end.log.at(-1)}
          </code>
        </>
      ),
  },
];

export function RunsPanel({ unit, job, isWritable }: { unit: string; job: Job; isWritable: boolean }) {
  const runNow = isWritable && <ActionButton verb="Run now" title={`Run ${unit} now`} action={() => ({ action: "run_now", unit })} />;
  return (
    <Panel title="Runs" aside={runNow}>
      <Note>
        {job.schedule.map((calendar) => (
          <code class="tag">{calendar}</code>
        ))}{" "}
        <WithCommands text={job.next} />
      </Note>
      <Table label="runs" columns={COLUMNS} rows={job.runs} rowKey={(run) => String(run.number)} empty="The job has not run yet." />
    </Panel>
  );
}
