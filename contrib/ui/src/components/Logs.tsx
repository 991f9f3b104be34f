// A live log. Both the lines that are kept and the lines that are drawn have a limit.

import type { ComponentChildren } from "preact";
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import type { LogLine, MachineId } from "../api";
import { machineName } from "../cluster";
import { useThrottled } from "../fetched";
import { clock, count, duration, localDateTime, matcher, number } from "../format";
import { withQuery } from "../http";
import { followStream } from "../stream";
import { Panel, Select } from "./basics";

const MAX_KEPT_LINES = 10_000;
const MAX_KEPT_CHARACTERS = 16_000_000;
const MAX_DRAWN_LINES = 300;
const MAX_DRAWN_CHARACTERS = 64_000;
const MAX_NAMED_FAILURES = 3;
const MIN_REOPEN_INTERVAL_MS = 3_000;
const DRAW_INTERVAL_MS = 100;
const HISTORY_OPTIONS = [200, 1_000, MAX_KEPT_LINES].map((lines) => ({ value: String(lines), label: count(lines, "line") }));
const RANGE_OPTIONS = [
  { value: "", label: "Any time" },
  ...[300, 3_600, 6 * 3_600, 86_400, 7 * 86_400].map((seconds) => ({ value: String(seconds), label: `Last ${duration(seconds * 1000)}` })),
  { value: "custom", label: "From … to …" },
];
const COLOUR_SEQUENCE = /\x1b\[[0-9;]*m/g;

type Line = LogLine & { id: number };

/** Returns the longest end of `lines` that is within both limits. */
function tail(lines: Line[], maxLines: number, maxCharacters: number): Line[] {
  let start = lines.length;
  for (let characters = 0; start > 0 && lines.length - start < maxLines && characters < maxCharacters;) {
    characters += lines[--start]!.text.length;
  }
  return lines.slice(start);
}

function useLog(path: string, version: string) {
  const empty = { path, lines: [] as Line[], isLive: false, error: "", missing: [] as string[] };
  const [log, setLog] = useState(empty);
  useEffect(() => {
    const current = { ...empty, lines: log.path === path ? log.lines : [] };
    let [nextId, isNewConnection] = [0, true];
    let timer: number | undefined;
    const publish = () => (timer ??= setTimeout(() => ((timer = undefined), setLog({ ...current })), DRAW_INTERVAL_MS));
    setLog({ ...current });
    const close = followStream(path, {
      onEvent(name, data) {
        if (name === "ping") return;
        // Each connection repeats the earlier lines.
        if (isNewConnection) [current.lines, current.error, isNewConnection] = [[], "", false];
        if (name === "live") [current.isLive, current.missing] = [true, (data as { missing: string[] }).missing];
        if (name === "lines") {
          const added = (data as LogLine[]).map((line) => ({ ...line, id: nextId++ }));
          // New lines of different machines arrive in any order.
          const merged = current.lines.concat(added).sort((a, b) => Number(a.time > b.time) - Number(a.time < b.time));
          current.lines = tail(merged, MAX_KEPT_LINES, MAX_KEPT_CHARACTERS);
        }
        publish();
      },
      onClose(error) {
        [current.isLive, current.error, isNewConnection] = [false, error?.message ?? "", true];
        if (error && error.status !== 400) current.error = `Disconnected: ${error.message}. Retrying.`;
        publish();
      },
    });
    return () => (close(), clearTimeout(timer));
  }, [path, version]);
  return log;
}

const originOf = (line: Line) => `${machineName(line.machine)} ${line.unit.replace(/\.service$/, "")}`;

function drawLine(line: Line, isMerged: boolean) {
  const tone = line.priority <= 3 ? "error" : line.priority === 4 ? "warning" : "";
  return (
    <span key={line.id} class={`line ${tone}`}>
      <span class="muted">
        {clock(line.time)} {isMerged && <span class="origin">{originOf(line)} </span>}
        {line.source}:{" "}
      </span>
      {tone && <span class={`state ${tone}`} role="img" aria-label={tone} />}
      {line.text.replace(COLOUR_SEQUENCE, "")}
    </span>
  );
}

/** Returns the chosen range, the list that chooses it, and the form for a range with two ends. */
function useTimeRange() {
  const [choice, setChoice] = useState("");
  const [range, setRange] = useState<{ since?: string; until?: string }>({});
  const choose = (value: string) => {
    setChoice(value);
    if (value !== "custom") setRange(value ? { since: new Date(Date.now() - Number(value) * 1000).toISOString() } : {});
  };
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget as HTMLFormElement);
    const time = (name: string) => (form.get(name) ? new Date(String(form.get(name))).toISOString() : undefined);
    setRange({ since: time("since"), until: time("until") });
  };
  const input = (label: string, name: "since" | "until") => (
    <label>
      {label} <input name={name} type="datetime-local" step={1} defaultValue={range[name] && localDateTime(range[name])} />
    </label>
  );
  const form = choice === "custom" && (
    <form class="note controls" onSubmit={submit}>
      {input("From", "since")}
      {input("Until", "until")}
      <button type="submit">Show</button>
    </form>
  );
  return [range, <Select label="Time range" value={choice} options={RANGE_OPTIONS} onChange={choose} />, form] as const;
}

interface LogsProps {
  /** Without it, the logs of all copies are merged. */
  machine?: MachineId;
  /** Without it, Muster's own services are shown. */
  unit?: string;
  /** A new value opens the stream again. */
  version?: string;
  /** Controls that choose the source. */
  children?: ComponentChildren;
}

export function LogsPanel({ machine, unit, version = "", children }: LogsProps) {
  const [history, setHistory] = useState("200");
  const [filter, setFilter] = useState("");
  const [range, rangeSelect, rangeForm] = useTimeRange();
  const path = withQuery("logs", { unit, machine, lines: history, ...range });
  const log = useLog(path, useThrottled(version, MIN_REOPEN_INTERVAL_MS));
  // While paused, the view keeps the lines of that moment, and ends before `beforeId`.
  const [pause, setPause] = useState<{ lines: Line[]; beforeId: number } | null>(null);
  useEffect(() => setPause(null), [path]);
  const lines = pause?.lines ?? log.lines;
  const beforeId = pause?.beforeId ?? Infinity;

  const matching = useMemo(() => {
    const matches = matcher(filter);
    return lines.filter((line) => matches(() => `${originOf(line)} ${line.source} ${line.text}`));
  }, [lines, filter]);
  const drawn = useMemo(() => {
    const end = matching.findIndex((line) => line.id === beforeId);
    return tail(end < 0 ? matching : matching.slice(0, end), MAX_DRAWN_LINES, MAX_DRAWN_CHARACTERS);
  }, [matching, beforeId]);
  const content = useMemo(() => drawn.map((line) => drawLine(line, !machine)), [drawn]);

  const view = useRef<HTMLPreElement>(null);
  const lastScrollTop = useRef(0);
  const scrollToEnd = () => void (view.current!.scrollTop = view.current!.scrollHeight);
  useLayoutEffect(scrollToEnd, [drawn]);
  useEffect(() => {
    if (pause) return;
    const resize = new ResizeObserver(() => view.current && scrollToEnd());
    resize.observe(view.current!);
    return () => resize.disconnect();
  }, [pause]);
  const pauseIfScrolledUp = () => {
    // The browser delivers a scroll event with the next frame, when the view may be gone.
    if (!view.current) return;
    const { scrollTop, scrollHeight, clientHeight } = view.current;
    if (!pause && scrollTop < lastScrollTop.current && scrollTop < scrollHeight - clientHeight - 20) setPause({ lines, beforeId });
    lastScrollTop.current = scrollTop;
  };

  const hasEarlier = drawn[0] !== undefined && drawn[0] !== matching[0];
  const status = log.error ? log.error : pause ? "Paused" : !log.isLive ? "Loading…" : range.until ? "End of the range" : "Following";
  const controls = (
    <>
      {children}
      {rangeSelect}
      <Select label="Number of earlier lines" value={history} options={HISTORY_OPTIONS} onChange={setHistory} />
      <input
        type="search"
        aria-label="Filter the log"
        placeholder="Filter the log"
        value={filter}
        onInput={(event) => (setFilter(event.currentTarget.value), setPause(null))}
      />
    </>
  );
  return (
    <Panel title="Logs" aside={controls}>
      {rangeForm}
      {log.missing.length > 0 && (
        <p class="note warning">
          Lines may be missing: {log.missing.slice(0, MAX_NAMED_FAILURES).join("; ")}
          {log.missing.length > MAX_NAMED_FAILURES && "; and others"}
        </p>
      )}
      <pre ref={view} class="text log" tabIndex={0} role="log" aria-live="off" aria-label="Log lines" onScroll={pauseIfScrolledUp}>
        {content}
      </pre>
      <div class="pager">
        <span class={log.error ? "state warning" : ""} role="status">
          {status}
        </span>
        <span>
          {number(drawn.length)} of {count(matching.length, "line")}
        </span>
        <button type="button" aria-disabled={!hasEarlier} onClick={() => hasEarlier && setPause({ lines, beforeId: drawn[0]!.id })}>
          Earlier
        </button>
        <button type="button" onClick={() => (setPause(pause ? null : { lines, beforeId }), scrollToEnd())}>
          {pause ? "Follow" : "Pause"}
        </button>
        <a
          class="button"
          href={withQuery("api/log-file", { unit, machine, ...range })}
          download={`${unit ?? machineName(machine!)}.log`}
          title="All lines of the time range"
        >
          Download
        </a>
      </div>
    </Panel>
  );
}
