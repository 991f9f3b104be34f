// The key browser: directories, values, their history, and a search.

import { useEffect, useState } from "preact/hooks";
import type { KeyChange, KeyEntry, KeyListing } from "../api";
import { useFetched } from "../fetched";
import { count, duration, number } from "../format";
import { withQuery } from "../http";
import { href, keyHref } from "../router";
import { Diff } from "./Diff";
import { type Column, Table } from "./Table";
import { ActionButton } from "./actions";
import { Clock, Facts, Loaded, Note, Panel, TextBlock } from "./basics";

const POLL_INTERVAL_MS = 3_000;

const parentOf = (key: string) => key.slice(0, key.lastIndexOf("/")) || "/";
const preview = (value?: string | null) => value && <code class="clipped">{value.slice(0, 200)}</code>;

function KeyTable({ entries, hasFullPaths, empty }: { entries: KeyEntry[]; hasFullPaths: boolean; empty: string }) {
  const name = ({ key, dir }: KeyEntry) => (hasFullPaths ? key : key.slice(key.lastIndexOf("/") + 1)) + (dir ? "/" : "");
  const columns: Column<KeyEntry>[] = [
    { title: "Key", class: "name", sort: name, cell: (entry) => <a href={keyHref(entry.key)}>{name(entry)}</a> },
    { title: "TTL", class: "number", sort: ({ ttl }) => ttl, cell: ({ ttl }) => ttl !== null && duration(ttl * 1000) },
    {
      title: "Index",
      class: "number optional",
      sort: (entry) => entry.modified_index,
      cell: (entry) => entry.modified_index > 0 && number(entry.modified_index),
    },
    { title: "Value", class: "text", sort: ({ value }) => value, cell: ({ value }) => preview(value) },
  ];
  return <Table label="keys" columns={columns} rows={entries} rowKey={({ key }) => key} empty={empty} />;
}

function KeyActions({ listing: { key, dir, value, children, modified_index: seen_index } }: { listing: KeyListing }) {
  return (
    <>
      {dir ? (
        <ActionButton
          verb="Add key"
          title={`Add a key to ${key}`}
          fields={[
            { label: "Name", kind: "line", initial: "" },
            { label: "Value", kind: "value", initial: "" },
          ]}
          action={(name, value) => ({ action: "set_key", key: `${key.replace(/\/$/, "")}/${name}`, value, seen_index: 0 })}
        />
      ) : (
        <ActionButton
          verb="Edit"
          title={`Edit ${key}`}
          fields={[{ label: "Value", kind: "value", initial: value ?? "" }]}
          replaces={value}
          action={(value) => ({ action: "set_key", key, value })}
        />
      )}
      {/* The root has no index, and neither has a granted directory that does not exist yet. */}
      {children.length === 0 && seen_index > 0 && (
        <ActionButton
          verb="Delete"
          title={`Delete ${key}`}
          action={() => ({ action: "delete_key", key, seen_index })}
          onApplied={() => location.assign(keyHref(parentOf(key)))}
          isDisruptive
        />
      )}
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
      <KeyTable entries={listing.children} hasFullPaths={listing.partial} empty="The directory is empty." />
      {listing.partial && <Note>Your roles allow only these keys.</Note>}
      {listing.omitted > 0 && <Note>{count(listing.omitted, "more key")} not listed; search for a key, or enter it.</Note>}
    </>
  );
}

function SearchResults({ path, search }: { path: string; search: string }) {
  const found = useFetched<{ matches: KeyEntry[]; omitted: number }>(withQuery("key-search", { key: path, q: search }));
  return (
    <Loaded from={found}>
      {({ matches, omitted }) => (
        <>
          <KeyTable entries={matches} hasFullPaths empty={`No key or value below ${path} contains “${search}”.`} />
          {omitted > 0 && <Note>{count(omitted, "more key")} not listed; add a word.</Note>}
        </>
      )}
    </Loaded>
  );
}

/** `listing` is missing if the key does not exist now. */
function History({ path, listing }: { path: string; listing?: KeyListing }) {
  const history = useFetched<{ changes: KeyChange[]; truncated: boolean; writable: boolean }>(
    withQuery("key-history", { key: path }),
    listing?.modified_index,
  );
  const [chosen, setChosen] = useState(0);
  const shown = history.data?.changes.find(({ index }) => index === chosen) ?? history.data?.changes[0];
  const columns: Column<KeyChange>[] = [
    {
      title: "Index",
      sort: ({ index }) => index,
      cell: ({ index }) => (
        <button type="button" class="link" aria-pressed={index === shown?.index} onClick={() => setChosen(index)}>
          Index {number(index)}
        </button>
      ),
    },
    { title: "Time", sort: ({ time }) => time, cell: ({ time }) => <Clock time={time} /> },
    { title: "User", class: "name", sort: ({ user }) => user, cell: ({ user }) => <span>{user}</span> },
    { title: "Action", class: "optional", sort: ({ action }) => action, cell: ({ action }) => action ?? "gap" },
    {
      title: "Value",
      class: "text",
      cell: ({ value, withheld, reason }) => (withheld ? "not recorded" : reason ? `changes are missing: ${reason}` : preview(value)),
    },
  ];
  // A deletion has only the value that it has removed.
  const restored = shown?.value ?? shown?.prev_value;
  const restore = history.data?.writable && restored !== undefined && restored !== listing?.value && (
    <ActionButton
      verb="Restore"
      title={`Restore the value of ${path}`}
      fields={[{ label: "Value", kind: "value", initial: restored }]}
      replaces={listing?.value ?? null}
      action={(value) => ({ action: "set_key", key: path, value })}
    />
  );
  return (
    <Panel title="History" aside={restore}>
      <Loaded from={history}>
        {({ changes, truncated }) => (
          <>
            <Table
              label="changes"
              columns={columns}
              rows={changes}
              rowKey={({ index }) => String(index)}
              pageSize={10}
              empty="The journal has no change of this key."
            />
            {truncated && (
              <Note>
                <code>muster kv history</code> lists the older changes.
              </Note>
            )}
          </>
        )}
      </Loaded>
      {shown?.action && !shown.withheld && (
        <>
          <h3>Change at index {number(shown.index)}</h3>
          <Diff before={shown.prev_value ?? ""} after={shown.value ?? ""} />
        </>
      )}
    </Panel>
  );
}

/** Returns a handler that opens the address for the text of a form's only field. */
const navigate = (address: (text: string) => string) => (event: SubmitEvent) => {
  event.preventDefault();
  location.assign(address((event.currentTarget as HTMLFormElement).querySelector("input")!.value));
};

export function Keys({ chosen, search }: { chosen?: string; search?: string }) {
  const path = chosen || "/";
  const listing = useFetched<KeyListing>(withQuery("keys", { key: path }), null, POLL_INTERVAL_MS);
  const { data, error } = listing;
  const onlyGrant = !chosen && !search && data?.partial && data.children.length === 1 && data.children[0]!.key;
  useEffect(() => void (onlyGrant && location.replace(keyHref(onlyGrant))), [onlyGrant]);
  const parts = path.split("/").filter(Boolean);
  const isKey = data ? !data.dir : error?.status === 404;
  const controls = (
    <>
      <form
        key={`${path} ${search}`}
        onSubmit={navigate((text) => href("store", { key: isKey ? parentOf(path) : path, q: text.trim() || null }))}
      >
        <input type="search" aria-label="Search keys and values" placeholder="Search keys and values" defaultValue={search} />
      </form>
      <form onSubmit={navigate((text) => keyHref(text.replace(/^\/*/, "/")))}>
        <input type="text" aria-label="Open a key" placeholder="Open a key: /app/setting" />
      </form>
      {data && (data.writable ? <KeyActions listing={data} /> : <span class="muted">read-only</span>)}
    </>
  );
  return (
    <>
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
        {search ? (
          <SearchResults path={path} search={search} />
        ) : (
          <Loaded from={listing}>{(data) => <KeyContent key={data.key} listing={data} />}</Loaded>
        )}
      </Panel>
      {isKey && !search && <History key={path} path={path} listing={data} />}
    </>
  );
}
