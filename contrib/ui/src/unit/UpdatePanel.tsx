// The progress of a rolling update, and its controls.

import type { LogExcerpt, Update } from "../api";
import { machineName } from "../cluster";
import { ActionButton } from "../components/actions";
import { Facts, Note, Panel, State, TextBlock, WithCommands } from "../components/basics";
import { revisionName } from "../components/services";
import { useFetched } from "../fetched";
import { withQuery } from "../http";

function Control({ update: { unit, state, failure } }: { update: Update }) {
  const verb = failure ? "Retry" : state === "canary" ? "Promote" : state === "paused" ? "Resume" : "Pause";
  const title = `${verb} the ${state === "canary" ? "canary" : "update"} of ${unit}`;
  return <ActionButton verb={verb} title={title} action={() => ({ action: verb === "Pause" ? "pause_update" : "resume_update", unit })} />;
}

function LastLines({ update }: { update: Update }) {
  const { data, error } = useFetched<LogExcerpt | null>(
    withQuery("update-log", { name: update.unit }),
    `${update.state} ${update.failure}`,
  );
  if (error || data?.error) return <Note>The last lines are unknown: {error?.message ?? data?.error}</Note>;
  if (!data) return null;
  const title = `Last lines of ${data.unit} on ${machineName(data.machine)}`;
  return (
    <>
      <h3>{title}</h3>
      {data.lines.length > 0 ? <TextBlock label={title}>{data.lines.join("\n")}</TextBlock> : <Note>It has printed nothing.</Note>}
    </>
  );
}

export function UpdatePanel({ update, isWritable }: { update: Update; isWritable: boolean }) {
  const { state, updated, replicas, failure } = update;
  const waitsFor =
    state === "canary" ? "your promotion; the canary is healthy" : (state === "running" || state === "reverting") && update.waiting_for;
  return (
    <Panel title={`Update to ${revisionName(update.revision)}`} aside={isWritable && <Control update={update} />}>
      <p class="progress">
        <State label={state === "running" ? "updating" : state} />
        <progress aria-label="Updated replicas" value={updated} max={replicas || 1} />
        {updated} of {replicas} replicas updated
      </p>
      <Facts
        facts={[
          ["Waits for", waitsFor && <WithCommands text={waitsFor} />],
          ["Failure", failure && <WithCommands text={failure} />],
          ["Last healthy", revisionName(update.stable_revision)],
        ]}
      />
      {failure && <LastLines update={update} />}
    </Panel>
  );
}
