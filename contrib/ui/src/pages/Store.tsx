// The store's members, latency and size, and its keys.

import type { ComponentChildren } from "preact";
import { useEffect, useState } from "preact/hooks";
import type { KeyEntry, KeyListing, StoreStatus } from "../api";
import { useCluster } from "../cluster";
import { Chart, axis, colour, timeAxis } from "../components/Chart";
import { type Column, Table } from "../components/Table";
import { ActionButton } from "../components/actions";
import { Facts, Loaded, Meter, Note, PageHeader, Panel, TextBlock } from "../components/basics";
import { MemberTable } from "../components/tables";
import { useFetched } from "../fetched";
import { bytes, count, duration, milliseconds, number } from "../format";
import { session, withQuery } from "../http";
import { type Route, href } from "../router";

const POLL_INTERVAL_MS = 2_000;
const MAX_SAMPLES = 150;
const MIN_CHART_RANGE_MS = 60_000;
const VIEWER_DIRECTORIES = ["/muster/machines", "/muster/schedule", "/muster/units"];

const keyHref = (key: string) => href("store", { key });
const parentOf = (key: string) => key.slice(0, key.lastIndexOf("/")) || "/";

function LatencyChart({ status }: { status: StoreStatus }) {
  const [samples, setSamples] = useState<[number[], (number | null)[]]>([[], []]);
  useEffect(() => {
    setSamples(([times, values]) => [[...times, Date.now()].slice(-MAX_SAMPLES), [...values, status.read_ms].slice(-MAX_SAMPLES)]);
  }, [status]);
  return (
    <Chart
      label="Read latency since this page was opened"
      height={120}
      data={samples}
      options={() => ({
        cursor: { show: false },
        padding: [10, 24, 0, 0],
        scales: {
          x: { range: (plot) => [Math.min(plot.data[0][0] ?? Infinity, Date.now() - MIN_CHART_RANGE_MS), Date.now()] },
          y: { range: (_plot, _min, max) => [0, Math.max(1, (max ?? 0) * 1.2)] },
        },
        axes: [timeAxis(), { ...axis(), size: 60, space: 24, values: (_plot, values) => values.map((value) => `${value} ms`) }],
        series: [{}, { stroke: () => colour("accent"), width: 1.5, points: { show: true, size: 4, fill: () => colour("accent") } }],
      })}
    />
  );
}

function Status({ children }: { children: ComponentChildren }) {
  const members = useCluster().members.rows;
  const status = useFetched<StoreStatus>("store", null, POLL_INTERVAL_MS);
  const size = ({ size_bytes: used, quota_bytes: quota }: StoreStatus) =>
    used !== null && (quota ? <Meter label="Size" value={used} max={quota} format={bytes} /> : bytes(used));
  return (
    <div class="columns">
      <div>
        <Panel title="Members">
          <MemberTable members={members} detailed />
        </Panel>
        {children}
      </div>
      <div>
        <Panel title={`Figures of ${session.value!.node}`}>
          <Loaded from={status}>
            {(data) => (
              <Facts
                facts={[
                  ["Size", size(data)],
                  ["Keys", data.keys !== null && number(data.keys)],
                  ["Watchers", data.watchers !== null && number(data.watchers)],
                  ["Index", data.index !== null && number(data.index)],
                  ["Raft term", data.raft_term !== null && number(data.raft_term)],
                ]}
              />
            )}
          </Loaded>
        </Panel>
        <Panel title="Read latency" aside={status.data && (status.data.read_ms === null ? "no quorum" : milliseconds(status.data.read_ms))}>
          <Loaded from={status}>{(data) => <LatencyChart status={data} />}</Loaded>
        </Panel>
      </div>
    </div>
  );
}

const KEY_COLUMNS: Column<KeyEntry>[] = [
  {
    title: "Key",
    class: "name",
    cell: ({ key, dir }) => <a href={keyHref(key)}>{key.slice(key.lastIndexOf("/") + 1) + (dir ? "/" : "")}</a>,
  },
  { title: "TTL", class: "number", cell: ({ ttl }) => ttl !== null && duration(ttl * 1000) },
  { title: "Index", class: "number optional", cell: (entry) => number(entry.modified_index) },
  { title: "Value", class: "text", cell: ({ value }) => value && <code class="clipped">{value}</code> },
];

function KeyActions({ listing: { key, dir, value, modified_index: seen_index } }: { listing: KeyListing }) {
  if (dir) {
    return (
      <ActionButton
        verb="Add key"
        title={`Add a key to ${key}`}
        fields={[
          { label: "Name", kind: "line", initial: "" },
          { label: "Value", kind: "value", initial: "" },
        ]}
        action={(name, value) => ({ action: "set_key", key: `${key.replace(/\/$/, "")}/${name}`, value, seen_index: 0 })}
      />
    );
  }
  return (
    <>
      <ActionButton
        verb="Edit"
        title={`Edit ${key}`}
        fields={[{ label: "Value", kind: "value", initial: value ?? "" }]}
        action={(value) => ({ action: "set_key", key, value, seen_index })}
      />
      <ActionButton
        verb="Delete"
        title={`Delete ${key}`}
        action={() => ({ action: "delete_key", key, seen_index })}
        onApplied={() => location.assign(keyHref(parentOf(key)))}
        isDisruptive
      />
    </>
  );
}

function KeyContent({ listing }: { listing: KeyListing }) {
  if (!listing.dir) {
    return (
      <>
        <Facts
          facts={[
            ["Modified at index", number(listing.modified_index)],
            ["TTL", listing.ttl !== null && duration(listing.ttl * 1000)],
          ]}
        />
        <TextBlock label="Value of the key">{listing.value}</TextBlock>
      </>
    );
  }
  return (
    <>
      <Table label="keys" columns={KEY_COLUMNS} rows={listing.children} rowKey={({ key }) => key} empty="The directory is empty." />
      {listing.omitted > 0 && <Note>{count(listing.omitted, "more key")} not listed; enter a key to open it.</Note>}
    </>
  );
}

/** Only the root role may list "/", so most users start here. */
function UnlistedRoot() {
  const directories = session.value!.rights.read ? VIEWER_DIRECTORIES : [];
  return (
    <Note>
      Your roles do not allow listing all keys. Enter a key that you may read
      {directories.map((key, index) => (
        <>
          {index === 0 ? ", or open " : ", "}
          <a href={keyHref(key)}>{key}</a>
        </>
      ))}
      .
    </Note>
  );
}

function Keys({ path }: { path: string }) {
  const listing = useFetched<KeyListing>(withQuery("keys", { key: path }));
  const parts = path.split("/").filter(Boolean);
  const open = (event: SubmitEvent) => {
    event.preventDefault();
    location.assign(keyHref(String(new FormData(event.currentTarget as HTMLFormElement).get("key")).replace(/^\/*/, "/")));
  };
  const controls = (
    <>
      <form onSubmit={open}>
        <input name="key" type="text" aria-label="Open a key" placeholder="Open a key: /muster/units" />
      </form>
      {listing.data && (listing.data.writable ? <KeyActions listing={listing.data} /> : <span class="muted">read-only</span>)}
    </>
  );
  return (
    <Panel title="Keys" aside={controls}>
      <nav class="path" aria-label="Path of the key">
        <a href={keyHref("/")}>root</a>
        {parts.map((part, index) => (
          <>
            {" / "}
            <a href={keyHref(`/${parts.slice(0, index + 1).join("/")}`)}>{part}</a>
          </>
        ))}
      </nav>
      {path === "/" && listing.error?.status === 403 ? (
        <UnlistedRoot />
      ) : (
        <Loaded from={listing}>{(data) => <KeyContent key={data.key} listing={data} />}</Loaded>
      )}
    </Panel>
  );
}

export function Store({ query }: Route) {
  const keys = <Keys path={query.key ?? "/"} />;
  return (
    <>
      <PageHeader title="Store" />
      {session.value!.rights.read ? <Status>{keys}</Status> : keys}
    </>
  );
}
