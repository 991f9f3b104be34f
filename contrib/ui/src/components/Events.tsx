// Lists of events, and the explanation of a state.

import type { Time, Timeline, TimelineEvent } from "../api";
import { type Fetched, useFetched } from "../fetched";
import { withQuery } from "../http";
import { href, machineHref, unitHref } from "../router";
import { usePage } from "./Table";
import { Clock, Loaded, Note, Panel, WithCommands, readable } from "./basics";

const MAX_SUBJECT_EVENTS = 100;

function EventItem({ event }: { event: TimelineEvent }) {
  const text = readable(event.text);
  const target = event.unit ? unitHref(event.unit) : event.machine && machineHref(event.machine);
  return (
    <li>
      <Clock time={event.time} />
      {event.level === "info" ? <span /> : <span class={`state ${event.level}`} role="img" aria-label={event.level} />}
      <span>
        {target ? <a href={target}>{text}</a> : text} {event.user && <span class="muted">by {event.user}</span>}{" "}
        {event.repeats && (
          <span class="tag">
            {event.repeats.count} times since <Clock time={event.repeats.since} />
          </span>
        )}
      </span>
    </li>
  );
}

/** Shows `events`, which are oldest first, in reverse. */
export function EventList({ events, pageSize, resetKey }: { events: TimelineEvent[]; pageSize: number; resetKey?: string }) {
  const [shown, pager] = usePage([...events].reverse(), pageSize, "events", resetKey);
  if (events.length === 0) return <Note>No events.</Note>;
  return (
    <>
      <ol class="events">
        {shown.map((event) => (
          <EventItem event={event} />
        ))}
      </ol>
      {pager}
    </>
  );
}

type Subject = { unit: string } | { machine: string };

export function useSubjectEvents(subject: Subject, version: string): Fetched<Timeline> {
  return useFetched(withQuery("timeline", { ...subject, limit: MAX_SUBJECT_EVENTS, fold: "true" }), version);
}

export function EventsPanel({ subject, timeline }: { subject: Subject; timeline: Fetched<Timeline> }) {
  const rows = "unit" in subject ? "units" : null;
  return (
    <Panel title="Events" aside={<a href={href("timeline", { ...subject, rows })}>Show on the timeline</a>}>
      <Loaded from={timeline}>{({ events }) => <EventList events={events} pageSize={12} />}</Loaded>
    </Panel>
  );
}

export function Causes({ subject, version }: { subject: Subject; version: string }) {
  const why = useFetched<{ lines: string[]; times: (Time | null)[] }>(withQuery("why", subject), version);
  return (
    <Loaded from={why}>
      {({ lines, times }) => (
        <ol class="causes">
          {lines.map((line, index) => (
            <li>
              <WithCommands text={line} />{" "}
              {times[index] && (
                <span class="muted">
                  ({index === 0 && "since "}
                  <Clock time={times[index]} />)
                </span>
              )}
            </li>
          ))}
        </ol>
      )}
    </Loaded>
  );
}
