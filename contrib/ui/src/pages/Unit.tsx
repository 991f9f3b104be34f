// One unit, or a template with its instances.

import { useState } from "preact/hooks";
import type { TimelineEvent, UnitDetail, UnitRow } from "../api";
import { machineName, useCluster } from "../cluster";
import { Diff } from "../components/Diff";
import { Causes, EventsPanel, useSubjectEvents } from "../components/Events";
import { LogsPanel } from "../components/Logs";
import { ProblemList } from "../components/Problems";
import { type Column, Table } from "../components/Table";
import { ActionButton } from "../components/actions";
import {
  Clock,
  ErrorNote,
  Facts,
  Loaded,
  MachineLink,
  Note,
  PageHeader,
  Panel,
  Select,
  State,
  TextBlock,
  UnitLink,
  WithCommands,
} from "../components/basics";
import { HealthBar, revisionName } from "../components/services";
import { UnitTable, desiredLabel } from "../components/tables";
import { useFetched } from "../fetched";
import { withQuery } from "../http";
import type { Route } from "../router";
import { serviceState, singleRow } from "../services";
import { attentionFirst, byUrgency, isRunning, isTemplate, templateOf } from "../states";
import { RunsPanel } from "../unit/RunsPanel";
import { UpdatePanel } from "../unit/UpdatePanel";
import { UsagePanel } from "../unit/UsagePanel";

const MAX_DETAILED_FAILURES = 3;

type Revision = UnitDetail["revisions"][number];

function Actions({ unit }: { unit: UnitDetail }) {
  const { name, source, replicas, text } = unit;
  // A replica follows its template.
  const canRun = unit.desired !== null && source === name && (!isTemplate(name) || replicas !== null);
  const isStarted = unit.desired === "launched";
  const simple = (verb: string, action: "start" | "stop" | "restart") => (
    <ActionButton verb={verb} title={`${verb} ${name}`} action={() => ({ action, unit: name })} isDisruptive={action === "stop"} />
  );
  return (
    <>
      {canRun && (isStarted ? simple("Stop", "stop") : simple("Start", "start"))}
      {canRun && isStarted && !unit.job && simple("Restart", "restart")}
      {replicas !== null && (
        <ActionButton
          verb="Scale"
          title={`Scale ${source}`}
          fields={[{ label: "Replicas", kind: "number", initial: String(replicas) }]}
          action={(value) => ({ action: "scale", unit: source, replicas: Number(value) })}
        />
      )}
      {text !== null && (
        <ActionButton
          verb="Update"
          title={`Update ${source}`}
          fields={[{ label: "Unit file", kind: "file", initial: text }]}
          replaces={text}
          action={(value) => ({ action: "update", unit: source, text: value })}
        />
      )}
      {unit.revisions.length > 1 && (
        <ActionButton verb="Roll back" title={`Roll back ${source}`} action={() => ({ action: "rollback", unit: source })} />
      )}
    </>
  );
}

function Status({ unit }: { unit: UnitDetail }) {
  const { placement, update } = unit;
  const failures = unit.states.filter((state) => state.active === "failed" || state.error || state.drift.length > 0);
  const only = unit.states.length === 1 ? unit.states[0] : undefined;
  const placed = placement && (
    <>
      {placement.machine ? <MachineLink id={placement.machine} /> : "nowhere"} since <Clock time={placement.since} />
      {placement.reason && (
        <span class="muted">
          {" "}
          · <WithCommands text={placement.reason} />
        </span>
      )}
    </>
  );
  return (
    <>
      <Facts
        facts={[
          ["Desired", desiredLabel(unit.desired)],
          ["Placed", unit.global ? "on every eligible machine" : placed],
          ["Template", unit.source !== unit.name && <UnitLink name={unit.source} />],
          ["Replicas", unit.replicas],
          ["Update", update?.state === "done" && `updated to ${revisionName(update.revision)}`],
          ["Main PID", only?.main_pid],
        ]}
      />
      {failures.slice(0, MAX_DETAILED_FAILURES).map((state) => (
        <div key={state.machine} class="failure">
          <p class="note">
            <State label={state.active || "error"} tone={state.active === "failed" ? "error" : "warning"} /> on{" "}
            <MachineLink id={state.machine} />:{" "}
            {[state.error || (state.exit_status ? `${state.result} ${state.exit_status}` : state.result), ...state.drift]
              .filter(Boolean)
              .join("; ")}
          </p>
          {state.log.length > 0 && <TextBlock label={`Last log lines on ${machineName(state.machine)}`}>{state.log.join("\n")}</TextBlock>}
        </div>
      ))}
    </>
  );
}

/** Offers all copies merged, then the machines where the unit runs, then those where it ran before. */
function UnitLogs({ unit, rows, past }: { unit: string; rows: UnitRow[]; past: TimelineEvent[] }) {
  const [chosen, setChosen] = useState("");
  const copies = [...rows, ...past.map(({ unit, machine }) => ({ name: unit, machine }))];
  const sources = new Map(
    copies.flatMap(({ name, machine }) => (name && machine && !isTemplate(name) ? [[`${name}/${machine}`, { name, machine }]] : [])),
  );
  if (sources.size === 0) {
    return (
      <Panel title="Logs">
        <Note>The unit has not run on any machine.</Note>
      </Panel>
    );
  }
  const source = sources.get(chosen);
  const options = [...sources].map(([value, source]) => ({ value, label: `${source.name} on ${machineName(source.machine)}` }));
  // The server finds the copies when the stream opens.
  const version = source
    ? ""
    : rows
        .map((row) => `${row.id} ${row.active !== ""}`)
        .sort()
        .join();
  return (
    <LogsPanel unit={source?.name ?? unit} machine={source?.machine} version={version}>
      {sources.size > 1 && (
        <Select
          label="Source of the log"
          value={source ? chosen : ""}
          options={[{ value: "", label: "All copies" }, ...options]}
          onChange={setChosen}
        />
      )}
    </LogsPanel>
  );
}

/** After a failed update, the latest revision is not the one that runs. */
function revisionState({ update }: UnitDetail, revision: number): string | undefined {
  if (!update?.failure) return undefined;
  if (revision === update.revision) return "failed";
  if (revision === update.stable_revision) return update.state === "reverted" ? "running" : "last healthy";
  return undefined;
}

function History({ unit }: { unit: UnitDetail }) {
  const { source, revisions } = unit;
  const latest = revisions.at(-1)!.revision;
  const [chosen, setChosen] = useState<number | null>(null);
  const index = Math.max(
    0,
    revisions.findIndex(({ revision }) => revision === (chosen ?? latest)),
  );
  const [shown, previous] = [revisions[index]!.revision, revisions[index - 1]?.revision];
  const useText = (revision?: number) =>
    useFetched<{ text: string }>(revision === undefined ? null : withQuery("unit-text", { name: source, revision }));
  const [after, before] = [useText(shown), useText(previous)];

  const stateCell = ({ revision }: Revision) => {
    const label = revisionState(unit, revision);
    return label && <State label={label} tone={label === "failed" ? "error" : "ok"} />;
  };
  const columns: Column<Revision>[] = [
    {
      title: "Revision",
      sort: (row) => row.revision,
      cell: ({ revision }) => (
        <button type="button" class="link" aria-pressed={revision === shown} onClick={() => setChosen(revision)}>
          Revision {revision}
        </button>
      ),
    },
    { title: "Submitted", sort: (row) => row.since, cell: ({ since }) => <Clock time={since} /> },
    { title: "By", sort: (row) => row.by, class: "name", cell: ({ by }) => by },
    ...(unit.update?.failure ? [{ title: "State", cell: stateCell }] : []),
  ];
  const restore = unit.writable && shown !== latest && (
    <ActionButton
      verb="Restore"
      title={`Restore revision ${shown} of ${source}`}
      action={() => ({ action: "rollback", unit: source, revision: shown })}
    />
  );
  return (
    <Panel title="History" aside={restore}>
      <Table label="revisions" columns={columns} rows={[...revisions].reverse()} rowKey={(row) => String(row.revision)} empty="" />
      <h3>{previous === undefined ? `Revision ${shown}` : `Changes from revision ${previous} to ${shown}`}</h3>
      <Loaded from={after}>
        {({ text }) =>
          previous === undefined ? (
            <TextBlock label={`Revision ${shown}`}>{text}</TextBlock>
          ) : (
            <Loaded from={before}>{(earlier) => <Diff before={earlier.text} after={text} />}</Loaded>
          )
        }
      </Loaded>
    </Panel>
  );
}

export function Unit({ name }: Route) {
  const cluster = useCluster();
  const belongs = (unit: string | null) => unit === name || (isTemplate(name) && unit !== null && templateOf(unit) === name);
  const rows = cluster.units.rows.filter((row) => belongs(row.name));
  const copies = attentionFirst(rows.filter((row) => !isTemplate(row.name)));
  const lastEvent = cluster.events.findLast((event) => belongs(event.unit) || event.unit === templateOf(name));
  const version = JSON.stringify([rows, lastEvent?.index]);
  const detail = useFetched<UnitDetail>(withQuery("unit", { name }), version);
  const timeline = useSubjectEvents({ unit: name }, version);
  const unit = detail.data;
  const own = rows.filter((row) => row.name === name);
  const worst = own.filter((row) => row.attention).sort(byUrgency)[0] ?? own.find((row) => isRunning(row.active)) ?? own[0];
  const service = { name, copies, template: rows.find((row) => isTemplate(row.name)) };
  const update = cluster.units.get(`${unit?.source ?? name}/`)?.update;
  const running = rows.filter((row) => row.machine && !isTemplate(row.name) && (isRunning(row.active) || row.active === "activating"));
  const problems = cluster.summary!.problems.filter(({ subject }) => subject.type === "unit" && belongs(subject.name!));
  const status = rows.length > 0 && (
    <>
      <State {...serviceState(service)} />
      {!singleRow(service) && <HealthBar service={service} />}
    </>
  );
  return (
    <>
      <PageHeader title={name} status={status}>
        {unit?.writable && <Actions unit={unit} />}
      </PageHeader>
      <div class="columns">
        <div>
          {update && <UpdatePanel update={update} isWritable={unit?.writable ?? false} />}
          <Panel title="State and cause">
            <ProblemList problems={problems} />
            {problems.length === 0 && worst?.note && (worst.attention || worst.replicas === undefined) && (
              <p class="note reason">
                <WithCommands text={worst.note} />
              </p>
            )}
            <Causes subject={{ unit: name }} version={version} />
            {detail.error && <ErrorNote>{detail.error.message}</ErrorNote>}
            {unit && <Status unit={unit} />}
          </Panel>
          {unit?.job && <RunsPanel unit={name} job={unit.job} isWritable={unit.writable} />}
          {(copies.length > 1 || isTemplate(name)) && (
            <Panel title={isTemplate(name) ? "Instances" : "Where it runs"}>
              <UnitTable rows={copies} without="Desired" pageSize={10} empty="The template has no instances." />
            </Panel>
          )}
          <UnitLogs unit={name} rows={copies} past={[...(timeline.data?.events ?? [])].reverse()} />
        </div>
        <div>
          {running.length > 0 && <UsagePanel copies={running} />}
          {unit && unit.text !== null && (
            <Panel title="Unit file">
              {unit.update?.failure && (
                <Note>
                  <State label="failed" /> This is {revisionName(unit.update.revision)}.{" "}
                  {unit.update.state === "reverted" && `The update was reverted to ${revisionName(unit.update.stable_revision)}.`}
                </Note>
              )}
              <TextBlock label="Text of the unit file">{unit.text}</TextBlock>
            </Panel>
          )}
          {unit && unit.revisions.length > 1 && <History unit={unit} />}
          <EventsPanel subject={{ unit: name }} timeline={timeline} />
        </div>
      </div>
    </>
  );
}
