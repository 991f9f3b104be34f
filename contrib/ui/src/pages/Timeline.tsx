// States over time, one row per machine or unit, and the events up to a chosen moment.

import { useMemo } from "preact/hooks";
import type { Timeline as TimelineData, TimelineEvent } from "../api";
import { type Cluster, machineName, useCluster } from "../cluster";
import { EventList } from "../components/Events";
import { usePage } from "../components/Table";
import { Choice, ErrorNote, FilterInput, Loaded, Note, PageHeader, Panel, Select } from "../components/basics";
import { useFetched, useThrottled } from "../fetched";
import { clock, duration, localDateTime, matcher, naturalKey, number } from "../format";
import { withQuery } from "../http";
import { type Route, machineHref, setQuery, unitHref } from "../router";
import { isTemplate, templateOf, toneOf } from "../states";
import { type Row, StateChart } from "../timeline/StateChart";
import { type Bar, barsWithin, machineBars, unitBars } from "../timeline/bars";

const MINUTE_MS = 60_000;
const MAX_EVENTS = 10_000;
const MIN_LIST_INTERVAL_MS = 400;
const ROWS_PER_PAGE = 20;
const MIN_RANGE_SECONDS = 10;
const DEFAULT_RANGE_SECONDS = 86_400;
const RANGES_SECONDS = [300, 900, 3_600, 6 * 3_600, 86_400, 7 * 86_400, 30 * 86_400, 90 * 86_400];
/** While the range ends now, all its events are fetched again at this interval, and only the newer ones in between. */
const FULL_FETCH_INTERVAL_MS = 300_000;

const iso = (time: number) => new Date(time).toISOString();

/** Parses a time of the address; the future and invalid texts mean now. */
function parseTime(text: string | undefined): number | null {
  const time = Date.parse(text ?? "");
  return time > 0 && time < Date.now() ? time : null;
}

/** Fetches the events of the range, and earlier ones for the states at its start. `end` is null for now. */
function useEvents(rangeMs: number, end: number | null, query: Route["query"], version: unknown) {
  const split = useMemo(() => end ?? Date.now() - 1_000, [end, rangeMs, end ?? Math.floor(Date.now() / FULL_FETCH_INTERVAL_MS)]);
  const path = (since: number | null, until: number | null) =>
    withQuery("timeline", {
      since: since && iso(since),
      until: until && iso(until),
      unit: query.unit,
      machine: query.machine,
      limit: MAX_EVENTS,
    });
  const before = useFetched<TimelineData>(path(null, split - rangeMs));
  const within = useFetched<TimelineData>(path(split - rangeMs, split));
  const after = useFetched<TimelineData>(end === null ? path(split, null) : null, version);
  const data = useMemo(() => {
    if (!before.data || !within.data) return undefined;
    let events: TimelineEvent[] = [];
    let knownSince: number | null = null;
    for (const part of [before.data, within.data, after.data]) {
      if (!part) continue;
      // States from before a cut may have changed in the events that were left out.
      if (part.truncated) [events, knownSince] = [[], Date.parse(part.events[0]?.time ?? "")];
      const lastIndex = events.at(-1)?.index ?? -1;
      events = events.concat(part.events.filter((event) => event.index > lastIndex));
    }
    return { events, knownSince, journalSince: within.data.journal_since };
  }, [before.data, within.data, after.data]);
  return { data, error: before.error ?? within.error ?? after.error };
}

/** Returns present states with the time they began, for rows whose last change is older than the fetched events. */
function presentBars(cluster: Cluster, showsUnits: boolean, { unit, machine }: Route["query"]): [string, Bar][] {
  if (!showsUnits) {
    const rows = cluster.machines.rows.filter(
      (row) => ["healthy", "degraded"].includes(row.state) && row.since && !unit && (!machine || row.id === machine),
    );
    return rows.map((row) => [row.id, { from: Date.parse(row.since!), state: "up", machine: null }]);
  }
  return cluster.units.rows
    .filter((row) => row.since && (row.active === "active" || row.active === "failed"))
    .filter((row) => (!machine || row.machine === machine) && (!unit || row.name === unit || templateOf(row.name) === unit))
    .map((row) => [row.name, { from: Date.parse(row.since!), state: row.active, machine: row.machine }]);
}

/** Rows with failures come first, then rows with other changes. */
function buildRows(bars: Map<string, Bar[]>, showsUnits: boolean, since: number, until: number): Row[] {
  const rows = [...bars].flatMap(([id, all]) => {
    const shown = barsWithin(all, since, until);
    if (shown.every((bar) => bar.state === "removed") || isTemplate(id)) return [];
    const name = showsUnits ? id : machineName(id);
    const tones = shown.map((bar) => toneOf(bar.state));
    const urgency = tones.includes("error") ? 0 : shown.length > 1 ? 1 : 2;
    return [{ id, name, href: showsUnits ? unitHref(id) : machineHref(id), bars: shown, order: `${urgency}${naturalKey(name)}` }];
  });
  return rows.sort((a, b) => (a.order < b.order ? -1 : 1));
}

function RangeControls({ rangeMs, end, at }: { rangeMs: number; end: number | null; at: number | null }) {
  const seconds = [...new Set([...RANGES_SECONDS, rangeMs / 1000])].sort((a, b) => a - b);
  const endAt = (time: number) => (time < Date.now() ? iso(time) : null);
  const shift = (direction: number) =>
    setQuery({ until: endAt((end ?? Date.now()) + (direction * rangeMs) / 2), at: null, range: rangeMs / 1000 });
  // The end may lie in the future, so that the link keeps its range.
  const centre = (time: number, range: number) => setQuery({ at: iso(time), until: iso(time + range / 2), range: range / 1000 });
  return (
    <>
      <Select
        label="Length of the range"
        value={String(rangeMs / 1000)}
        options={seconds.map((value) => ({ value: String(value), label: duration(value * 1000) }))}
        onChange={(range) => (at === null ? setQuery({ range }) : centre(at, Number(range) * 1000))}
      />
      <div class="choice" role="group" aria-label="Move the range">
        <button type="button" onClick={() => shift(-1)}>
          Earlier
        </button>
        <button type="button" aria-disabled={end === null} onClick={() => shift(1)}>
          Later
        </button>
        <button type="button" aria-pressed={end === null && at === null} onClick={() => setQuery({ until: null, at: null })}>
          Now
        </button>
      </div>
      <form
        class="controls"
        onSubmit={(event) => {
          event.preventDefault();
          const time = parseTime(String(new FormData(event.currentTarget).get("time")));
          if (time !== null) centre(Math.min(time + MINUTE_MS, Date.now()) - 1, Math.min(Math.max(rangeMs, 2 * MINUTE_MS), 60 * MINUTE_MS));
        }}
      >
        <input name="time" type="datetime-local" aria-label="Time to go to" max={localDateTime(Date.now()).slice(0, -3)} required />
        <button type="submit">Go to</button>
      </form>
    </>
  );
}

const SEVERITY_OPTIONS = [
  { value: "", label: "All" },
  { value: "warning", label: "Warnings and errors" },
  { value: "error", label: "Errors" },
];

/** Lists the events of the range with their repeats folded. `until` is null for now. */
function Events({ query, since, until }: { query: Route["query"]; since: number; until: number | null }) {
  const { unit, machine, severity } = query;
  // The start of a range that ends now moves all the time, and so does the end while the slider is dragged.
  const start = Math.floor(since / FULL_FETCH_INTERVAL_MS) * FULL_FETCH_INTERVAL_MS;
  const limit = query.q ? MAX_EVENTS : null;
  const path = withQuery("timeline", { since: iso(start), until: until && iso(until), unit, machine, severity, limit, fold: "true" });
  const fetched = useFetched<TimelineData>(useThrottled(path, MIN_LIST_INTERVAL_MS), useCluster().events.at(-1)?.index);
  const matches = matcher(query.q);
  const choice = (
    <Choice label="Severity" value={severity ?? ""} options={SEVERITY_OPTIONS} onChange={(severity) => setQuery({ severity })} />
  );
  return (
    <Panel title={until === null ? "Events" : `Events up to ${clock(until)}`} aside={choice}>
      <Loaded from={fetched}>
        {({ events, truncated }) => (
          <>
            <EventList
              events={events.filter((event) => Date.parse(event.time) >= since && matches(() => `${event.text} ${event.user ?? ""}`))}
              pageSize={25}
              resetKey={query.q}
            />
            {truncated && <Note>Move the slider to see earlier events.</Note>}
          </>
        )}
      </Loaded>
    </Panel>
  );
}

export function Timeline({ query }: Route) {
  const cluster = useCluster();
  const showsUnits = query.rows === "units";
  const seconds = Math.round(Number(query.range)) || DEFAULT_RANGE_SECONDS;
  const fetchedMs = 1000 * Math.min(Math.max(seconds, MIN_RANGE_SECONDS), RANGES_SECONDS.at(-1)!);
  const picked = parseTime(query.at);
  // A range that ends now moves on, but must keep the moment that the link names.
  const end = parseTime(query.until) ?? (picked !== null && picked < Date.now() - fetchedMs - MINUTE_MS ? picked + fetchedMs / 2 : null);
  const fetched = useEvents(fetchedMs, end, query, cluster.events.at(-1)?.index);
  const events = fetched.data?.events;
  // The browser's clock may be behind the cluster's.
  const now = Math.max(Math.ceil(Date.now() / 1000) * 1000, Date.parse(events?.at(-1)?.time ?? "") + 1 || 0);
  const until = end ?? now;
  // By default, the range shrinks to the history that there is.
  const historyMs = until - Date.parse(events?.[0]?.time ?? "");
  const fittingMs = 1000 * (RANGES_SECONDS.find((range) => range * 1000 >= historyMs) ?? Infinity);
  const rangeMs = query.range ? fetchedMs : Math.min(fetchedMs, fittingMs);
  const since = until - rangeMs;
  const at = Math.min(Math.max(picked ?? until, since), until);

  const bars = useMemo(() => {
    const bars = (showsUnits ? unitBars : machineBars)(events ?? []);
    for (const [id, bar] of events ? presentBars(cluster, showsUnits, query) : []) if (!bars.has(id)) bars.set(id, [bar]);
    return bars;
  }, [events, showsUnits]);
  const allRows = useMemo(() => buildRows(bars, showsUnits, since, until), [bars, since, until]);
  const matches = matcher(query.q);
  const found = allRows.filter((row) => matches(() => row.name));
  const [rows, pager] = usePage(found, ROWS_PER_PAGE, "rows", `${query.rows} ${query.q}`);
  const knownSince = fetched.data?.knownSince ?? 0;
  const journalSince = fetched.data?.journalSince;
  const subject = query.unit ?? (query.machine && machineName(query.machine));

  const rowOptions = [
    { value: "", label: "Machines" },
    { value: "units", label: "Units" },
  ];
  return (
    <>
      <PageHeader title="Timeline">
        {subject && (
          <button type="button" aria-label={`Only ${subject}; show all`} onClick={() => setQuery({ unit: null, machine: null })}>
            Only {subject} ×
          </button>
        )}
        <Choice label="Rows" value={showsUnits ? "units" : ""} options={rowOptions} onChange={(rows) => setQuery({ rows })} />
        <FilterInput label="Filter by name" />
      </PageHeader>
      <div class="columns wide">
        <div>
          <Panel
            title={`${clock(since)} to ${end === null ? "now" : clock(until)}`}
            aside={<RangeControls rangeMs={rangeMs} end={end} at={picked} />}
          >
            {knownSince > since && (
              <ErrorNote>
                the range has more than {number(MAX_EVENTS)} events; those before {clock(knownSince)} are left out. Choose a shorter range.
              </ErrorNote>
            )}
            <Loaded from={fetched}>
              {() =>
                rows.length === 0 ? (
                  <Note>No state is recorded for this range.</Note>
                ) : (
                  <StateChart
                    rows={rows}
                    since={since}
                    until={until}
                    at={at}
                    onPick={(time) => setQuery({ at: time < until || end !== null ? iso(time) : null })}
                    onZoom={(from, to) => setQuery({ until: iso(to), range: Math.ceil((to - from) / 1000), at: null })}
                  />
                )
              }
            </Loaded>
            {Date.parse(journalSince ?? "") > since && <Note>The journal begins at {clock(journalSince!)}.</Note>}
            {pager}
          </Panel>
        </div>
        <div>{events && <Events query={query} since={since} until={picked === null && end === null ? null : at} />}</div>
      </div>
    </>
  );
}
