// The list of problems. Each links to the page of its subject.

import { useState } from "preact/hooks";
import type { Problem } from "../api";
import { count } from "../format";
import { href, keyHref, machineHref, unitHref } from "../router";
import { Age, WithCommands } from "./basics";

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

export function ProblemList({ problems, omitted = 0 }: { problems: Problem[]; omitted?: number }) {
  const [showsAll, setShowsAll] = useState(false);
  if (problems.length === 0) return null;
  const first = problems.filter(({ problem_kind }, index) => problems[index - MAX_FIRST_PER_KIND]?.problem_kind !== problem_kind);
  return (
    <>
      <ul class="problems" aria-label="Problems">
        {(showsAll ? problems : first).map(({ id, problem_kind, severity, subject, text, since, command }) => (
          <li key={id}>
            <span class={`state ${TONES[severity]}`} role="img" aria-label={severity} />
            <p>
              <a href={PAGES[subject.type](subject.name ?? "", problem_kind)}>
                {severity === "planned" && "planned: "}
                <WithCommands text={text} />
              </a>{" "}
              {since && (
                <span class="muted age">
                  for <Age time={since} />
                </span>
              )}
            </p>
            {command && <code class="tag">{command}</code>}
          </li>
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
