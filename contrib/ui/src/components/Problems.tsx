// The list of problems. Each links to the page of its subject.

import { useState } from "preact/hooks";
import type { Problem, Timeline } from "../api";
import { useCluster } from "../cluster";
import { useFetched } from "../fetched";
import { count } from "../format";
import { withQuery } from "../http";
import { href, keyHref, machineHref, unitHref } from "../router";
import { Age, WithCommands, readable } from "./basics";

/** Number of problems of one kind that are shown before the user asks for all. */
const MAX_FIRST_PER_KIND = 3;
const TONES = { critical: "error", error: "error", warning: "warning", planned: "busy" };

const PAGES: Record<Problem["subject"]["type"], (name: string, kind: string) => string> = {
  cluster: (_, kind) => href(kind === "no_machines" ? "machines" : "units"),
  store: () => href("store"),
  member: () => href("store"),
  machine: machineHref,
  unit: unitHref,
  reboot_group: () => href("reboots"),
  heartbeat: (q) => href("heartbeats", { q }),
  channel: () => href("heartbeats"),
  key: keyHref,
};

/** Whether `effect` only says what the loss of the machine of `problem` means for the store. */
const isStoreEffect = (effect: Problem, problem: Problem) =>
  problem.subject.type === "machine" &&
  ["machine_unreachable", "machine_rebooting"].includes(problem.kind) &&
  ["member_unreachable", "quorum_at_risk"].includes(effect.kind) &&
  effect.cause?.type === "machine" &&
  effect.cause.name === problem.subject.name;

/** No record says when a machine was lost, but the timeline does. */
function useSince({ since, kind, machine }: Problem, mayFetch: boolean) {
  const isLost = mayFetch && !since && kind === "machine_unreachable";
  const { data } = useFetched<Timeline>(isLost ? withQuery("timeline", { machine, severity: "warning" }) : null);
  return since ?? data?.events.findLast((event) => event.kind === "machine_lost")?.time;
}

function ProblemRow({ problem, effects, isFirst }: { problem: Problem; effects: Problem[]; isFirst: boolean }) {
  const { kind, severity, subject, text, command } = problem;
  const since = useSince(problem, isFirst);
  const { units } = useCluster();
  // A unit of the host has no page of its own.
  const host =
    problem.id === `unit/${subject.name}/${problem.machine}` && !units.rows.some((unit) => unit.name === subject.name)
      ? problem.machine
      : null;
  return (
    <li>
      <span class={`state ${TONES[severity]}`} role="img" aria-label={severity} />
      <p>
        <a href={host ? machineHref(host) : PAGES[subject.type](subject.name ?? "", kind)}>
          {severity === "planned" && "planned: "}
          <WithCommands text={text} />
        </a>{" "}
        {since && (
          <span class="muted age">
            for <Age time={since} />
          </span>
        )}
        {effects.length > 0 && <span class="muted effects">{effects.map((effect) => readable(effect.text)).join("; ")}</span>}
      </p>
      {command && <code class="tag">{command}</code>}
    </li>
  );
}

export function ProblemList({ problems: all, omitted = 0 }: { problems: Problem[]; omitted?: number }) {
  const [showsAll, setShowsAll] = useState(false);
  if (all.length === 0) return null;
  const problems = all.filter((effect) => !all.some((problem) => isStoreEffect(effect, problem)));
  const first = problems.filter(({ kind }, index) => problems[index - MAX_FIRST_PER_KIND]?.kind !== kind);
  return (
    <>
      <ul class="problems" aria-label="Problems">
        {(showsAll ? problems : first).map((problem) => (
          <ProblemRow
            key={problem.id}
            problem={problem}
            effects={all.filter((effect) => isStoreEffect(effect, problem))}
            isFirst={first.includes(problem)}
          />
        ))}
      </ul>
      {first.length < problems.length && (
        <div class="pager">
          {showsAll && omitted > 0 && (
            <span>
              <code>muster status --all</code> lists {count(omitted, "more problem")}.
            </span>
          )}
          <button type="button" onClick={() => setShowsAll(!showsAll)}>
            {showsAll ? "Show fewer" : `Show ${problems.length - first.length} more`}
          </button>
        </div>
      )}
    </>
  );
}
