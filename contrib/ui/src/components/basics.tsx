// Small parts that all pages use.

import type { ComponentChildren } from "preact";
import { useEffect, useId } from "preact/hooks";
import type { MachineId, Time } from "../api";
import { machineName } from "../cluster";
import type { Fetched } from "../fetched";
import { clock, duration, localDateTime, number, withLocalTimes } from "../format";
import { machineHref, route, setQuery, unitHref } from "../router";
import { type Tone, toneOf } from "../states";

type Children = { children?: ComponentChildren };

export function State({ label, tone = toneOf(label) }: { label: string; tone?: Tone }) {
  return <span class={`state ${tone}`}>{label}</span>;
}

export function PageHeader({ title, status, children }: { title: string; status?: ComponentChildren } & Children) {
  useTitle(title);
  return (
    <div class="page-header">
      <h1>{title}</h1>
      {status}
      <div class="controls">{children}</div>
    </div>
  );
}

export function useTitle(title: string) {
  useEffect(() => void (document.title = `${title} · Muster`), [title]);
}

export function Panel({ title, aside, children }: { title: string; aside?: ComponentChildren } & Children) {
  const id = useId();
  return (
    <section class="panel" aria-labelledby={id}>
      <div class="panel-header">
        <h2 id={id}>{title}</h2>
        {aside && <div class="controls">{aside}</div>}
      </div>
      {children}
    </section>
  );
}

export function Note({ children }: Children) {
  return <p class="note">{children}</p>;
}

export function ErrorNote({ children }: Children) {
  return (
    <p class="note error" role="alert">
      <span class="state error">Error:</span> {typeof children === "string" ? <WithCommands text={children} /> : children}
    </p>
  );
}

/** Shows fetched data, and the error if the last request failed. */
export function Loaded<T>({ from, children }: { from: Fetched<T>; children: (data: T) => ComponentChildren }) {
  return (
    <>
      {from.error && <ErrorNote>{from.error.message}</ErrorNote>}
      {from.data !== undefined ? children(from.data) : !from.error && <p class="note loading">Loading…</p>}
    </>
  );
}

/** A list of names and values, without the empty values. */
export function Facts({ facts }: { facts: [string, ComponentChildren][] }) {
  const known = facts.filter(([, value]) => value != null && value !== "" && value !== false);
  return (
    <dl class="facts">
      {known.map(([name, value]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

function TimeText({ time, children }: { time: Time } & Children) {
  return (
    <time dateTime={time} title={localDateTime(time).replace("T", " ")}>
      {children}
    </time>
  );
}

export function Age({ time }: { time: Time | null }) {
  return time ? <TimeText time={time}>{duration(Date.now() - Date.parse(time))}</TimeText> : null;
}

export function Clock({ time }: { time: Time | null }) {
  return time ? <TimeText time={time}>{clock(time)}</TimeText> : null;
}

export function UnitLink({ name }: { name: string }) {
  return <a href={unitHref(name)}>{name}</a>;
}

export function MachineLink({ id }: { id: MachineId | null }) {
  return id ? <a href={machineHref(id)}>{machineName(id)}</a> : null;
}

/** A machine's id that stands alone, unlike one in a key or a unit's name. */
const MACHINE_ID = /(?<![\w/@=:.-])[0-9a-f]{32}(?![\w/-]|\.\w)/g;

/** Gives a sentence of the server the browser's time zone, and the names of machines. */
export const readable = (text: string) => withLocalTimes(text).replace(MACHINE_ID, machineName);

/** A sentence of the server, in which `backticks` mark commands. */
export function WithCommands({ text }: { text: string }) {
  return <>{text.split("`").map((part, index) => (index % 2 ? <code>{part}</code> : readable(part)))}</>;
}

export function Meter({ label, value, max, format }: { label: string; value: number; max: number; format: (value: number) => string }) {
  return (
    <span class="meter">
      <progress aria-label={label} value={value} max={max || 1} />
      {format(value)} of {format(max)}
    </span>
  );
}

/** Edits the parameter `q`. The key "/" focuses it. */
export function FilterInput({ label }: { label: string }) {
  return (
    <input
      type="search"
      aria-label={label}
      aria-keyshortcuts="/"
      placeholder={label}
      value={route.value.query.q ?? ""}
      onInput={(event) => setQuery({ q: event.currentTarget.value })}
    />
  );
}

interface ChoiceProps {
  label: string;
  value: string;
  options: { value: string; label: string; count?: number }[];
  onChange(value: string): void;
}

export function Choice({ label, value, options, onChange }: ChoiceProps) {
  return (
    <div class="choice" role="group" aria-label={label}>
      {options.map((option) => (
        <button key={option.value} type="button" aria-pressed={option.value === value} onClick={() => onChange(option.value)}>
          {option.label} {option.count !== undefined && <span class="muted">{number(option.count)}</span>}
        </button>
      ))}
    </div>
  );
}

export function Select({ label, value, options, onChange }: ChoiceProps) {
  return (
    <select aria-label={label} value={value} onChange={(event) => onChange(event.currentTarget.value)}>
      {options.map((option) => (
        <option key={option.value} value={option.value}>
          {option.label}
        </option>
      ))}
    </select>
  );
}

/** Preformatted text that the keyboard can scroll. */
export function TextBlock({ label, children }: { label: string } & Children) {
  return (
    <pre class="text" tabIndex={0} role="group" aria-label={label}>
      {children}
    </pre>
  );
}
