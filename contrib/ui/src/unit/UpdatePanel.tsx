// The progress of a rolling update, and its controls.

import type { Update } from "../api";
import { ActionButton } from "../components/actions";
import { Facts, Panel, State, WithCommands } from "../components/basics";
import { revisionName } from "../components/services";

function Control({ update: { unit, state, failure } }: { update: Update }) {
  const verb = failure ? "Retry" : state === "canary" ? "Promote" : state === "paused" ? "Resume" : "Pause";
  const title = `${verb} the ${state === "canary" ? "canary" : "update"} of ${unit}`;
  return <ActionButton verb={verb} title={title} action={() => ({ action: verb === "Pause" ? "pause_update" : "resume_update", unit })} />;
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
    </Panel>
  );
}
