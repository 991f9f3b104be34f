// The dashboard's entry point: finds the session, then shows the sign-in form or the pages.
//
// api.ts is the contract with the server. cluster.ts holds what the one event stream reports; fetched.ts loads the rest on
// demand. router.ts maps the address to a file of pages/. Every change goes through components/actions.tsx.
// Text from the cluster reaches the page only as text nodes and attribute values, never as markup.

import { render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { Shell } from "./Shell";
import type { Session } from "./api";
import { ErrorNote } from "./components/basics";
import { useFetched } from "./fetched";
import { session, toRequestError } from "./http";
import { SignIn, signIn } from "./pages/SignIn";
import { useSignal } from "./signal";

/** Removes a one-time link's token from the address, so that it stays out of the browser's history. */
function takeLink(): string | undefined {
  const token = /^#link=(.+)$/.exec(location.hash)?.[1];
  if (token) history.replaceState(null, "", "#/");
  return token;
}

function App() {
  const current = useSignal(session);
  const [link, setLink] = useState(takeLink);
  const [linkError, setLinkError] = useState("");
  const initial = useFetched<Session>(current || link ? null : "session");
  useEffect(() => initial.data && session.set(initial.data), [initial.data]);
  useEffect(() => addEventListener("hashchange", () => setLink(takeLink())), []);
  useEffect(() => void (current?.signed_in && setLinkError("")), [current]);
  useEffect(() => {
    if (!link) return;
    signIn({ link })
      .catch((error: unknown) => setLinkError(toRequestError(error).message))
      .finally(() => setLink(undefined));
  }, [link]);

  if (!current || link) return <main>{initial.error && <ErrorNote>{initial.error.message}</ErrorNote>}</main>;
  return current.signed_in ? <Shell key={current.user} current={current} /> : <SignIn current={current} linkError={linkError} />;
}

render(<App />, document.getElementById("app")!);
