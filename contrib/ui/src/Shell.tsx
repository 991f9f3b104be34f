// The frame around the pages: navigation, the state of the connection, and the user.

import type { ComponentType } from "preact";
import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import type { ClusterName, Session } from "./api";
import { connection, followCluster, useCluster } from "./cluster";
import { ActionButton, ActionHost } from "./components/actions";
import { Note, PageHeader, State } from "./components/basics";
import { useFetched } from "./fetched";
import { clock, timeZone } from "./format";
import { request, session, toRequestError } from "./http";
import { Heartbeats } from "./pages/Heartbeats";
import { Machine } from "./pages/Machine";
import { Machines } from "./pages/Machines";
import { Overview } from "./pages/Overview";
import { Reboots } from "./pages/Reboots";
import { Secrets } from "./pages/Secrets";
import { Store } from "./pages/Store";
import { Timeline } from "./pages/Timeline";
import { Unit } from "./pages/Unit";
import { Units } from "./pages/Units";
import { type Route, href, route } from "./router";
import { useSignal } from "./signal";

const NAME_POLL_INTERVAL_MS = 30_000;

const SECTIONS: { id: string; title: string; list: ComponentType<Route>; item?: ComponentType<Route> }[] = [
  { id: "", title: "Overview", list: Overview },
  { id: "units", title: "Units", list: Units, item: Unit },
  { id: "machines", title: "Machines", list: Machines, item: Machine },
  { id: "reboots", title: "Reboots", list: Reboots },
  { id: "heartbeats", title: "Heartbeats", list: Heartbeats },
  { id: "secrets", title: "Secrets", list: Secrets },
  { id: "store", title: "Store", list: Store },
  { id: "timeline", title: "Timeline", list: Timeline },
];

/** Links to the same page on the other members. Anybody who may add a member chooses its URLs, so only HTTP is linked. */
function OtherMembers({ node }: { node: string }) {
  const links = useCluster().members.rows.flatMap(({ name, client_urls: urls }) => {
    const url = urls.find((url) => /^https?:\/\//.test(url));
    return url && name !== node ? [<a href={`${url.replace(/\/$/, "")}/ui/${location.hash}`}>{name}</a>] : [];
  });
  return links.length > 0 ? <span class="controls">Other members: {links}</span> : null;
}

function Banners({ current }: { current: Session }) {
  const link = useSignal(connection);
  const health = useCluster().summary?.health;
  return (
    <>
      {link.state === "stale" && (
        <p class="banner error" role="alert">
          <span>
            <State label={link.lastContact ? `Stale: this is the state of ${clock(link.lastContact)}.` : "No data."} tone="error" /> No
            updates from {current.node}: {link.error}. Reconnecting.
          </span>
          <OtherMembers node={current.node} />
        </p>
      )}
      {link.state === "live" && health === "no_quorum" && (
        <p class="banner error" role="alert">
          <span>
            <State label="Stale:" tone="error" /> {current.node} has no quorum. This is the last state that it knows.
          </span>
          <OtherMembers node={current.node} />
        </p>
      )}
      {current.method === "open" && (
        <p class="banner warning">
          <span>
            <State label="Access control is off." tone="warning" /> Everybody who reaches this address can change everything.
          </span>
        </p>
      )}
    </>
  );
}

function ConnectionState() {
  const { state } = useSignal(connection);
  const hasQuorum = useCluster().summary?.health !== "no_quorum";
  if (state === "connecting") return <State label="Connecting" tone="busy" />;
  return state === "live" && hasQuorum ? <State label="Live" tone="ok" /> : <State label="Stale" tone="error" />;
}

/** A cluster without a name is called after its first member. */
function Name({ current }: { current: Session }) {
  const stored = useFetched<ClusterName>("cluster", null, NAME_POLL_INTERVAL_MS);
  const firstMember = useCluster().members.rows.find((member) => member.name)?.name ?? current.node;
  const name = stored.data?.name || `cluster of ${firstMember}`;
  if (!stored.data || !current.rights.machines) return <span>{(stored.data || stored.error) && name}</span>;
  const { key } = stored.data;
  return (
    <ActionButton
      verb="Rename"
      linkText={name}
      title="Rename the cluster"
      fields={[{ label: "Name", kind: "line", initial: stored.data.name }]}
      action={(value) => ({ action: "set_key", key, value })}
    />
  );
}

function Page({ address, canRead }: { address: Route; canRead: boolean }) {
  const { summary } = useCluster();
  const section = SECTIONS.find(({ id }) => id === address.section);
  const Content = address.name ? section?.item : section?.list;
  if (!Content) return <PageHeader title="No such page" />;
  if (Content !== Store && !canRead) {
    return (
      <>
        <PageHeader title="No permission" />
        <Note>
          You may not read the cluster's state; the role viewer allows that. You can still browse <a href={href("store")}>your keys</a>.
        </Note>
      </>
    );
  }
  if (summary && !summary.is_loaded && Content !== Store && Content !== Overview) {
    return (
      <>
        <PageHeader title={address.name || section!.title} />
        <Note>
          Unknown until the store answers. The <a href={href("")}>overview</a> shows its members.
        </Note>
      </>
    );
  }
  return summary || Content === Store ? <Content key={address.name} {...address} /> : <p class="note loading">Loading…</p>;
}

function focusFilter(event: KeyboardEvent) {
  if (event.key !== "/" || (event.target as Element).closest("input, textarea, select, dialog")) return;
  const filter = document.querySelector<HTMLElement>("input[type=search]");
  if (filter) (event.preventDefault(), filter.focus());
}

export function Shell({ current }: { current: Session }) {
  const canRead = current.rights.read;
  const chosen = useSignal(route);
  // A user who may read only some keys starts there.
  const address = canRead || chosen.section ? chosen : { ...chosen, section: "store" };
  const main = useRef<HTMLElement>(null);
  const isFirstPage = useRef(true);
  const [signOutError, setSignOutError] = useState("");
  useLayoutEffect(() => (canRead ? followCluster() : undefined), [canRead]);
  useEffect(() => {
    addEventListener("keydown", focusFilter);
    return () => removeEventListener("keydown", focusFilter);
  }, []);
  // Moves the keyboard and screen readers to the new page, as loading a document would.
  useLayoutEffect(() => {
    if (!isFirstPage.current) main.current!.focus({ preventScroll: true });
    isFirstPage.current = false;
    scrollTo(0, 0);
  }, [address.section, address.name]);
  const signOut = () =>
    request<Session>("session", "DELETE").then(
      (ended) => session.set(ended),
      (error: unknown) => setSignOutError(toRequestError(error).message),
    );
  return (
    <>
      <header>
        <button type="button" class="skip" onClick={() => main.current!.focus()}>
          Skip to the content
        </button>
        <div class="bar">
          <span class="brand" title={`Version ${current.version}, served by ${current.node}`}>
            Muster <Name current={current} />
          </span>
          <nav aria-label="Pages">
            {SECTIONS.filter(({ id }) => canRead || id === "store").map(({ id, title }) => (
              <a key={id} href={href(id)} aria-current={id === address.section ? "page" : undefined}>
                {title}
              </a>
            ))}
          </nav>
          <div class="controls">
            {canRead && <ConnectionState />}
            <span class="muted zone" title="All times are in the browser's time zone">
              {timeZone()}
            </span>
            <span class="user">{current.user}</span>
            {current.method !== "open" && (
              <button type="button" class="link" onClick={signOut}>
                Sign out
              </button>
            )}
          </div>
        </div>
        <Banners current={current} />
        {signOutError && (
          <p class="banner error" role="alert">
            You are still signed in: {signOutError}
          </p>
        )}
      </header>
      <main ref={main} tabIndex={-1}>
        <Page address={address} canRead={canRead} />
        <ActionHost />
      </main>
    </>
  );
}
