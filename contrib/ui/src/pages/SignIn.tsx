// The sign-in form.

import { useState } from "preact/hooks";
import type { Session, SignInRequest } from "../api";
import { ErrorNote, useTitle } from "../components/basics";
import { request, session, toRequestError } from "../http";

export async function signIn(credentials: SignInRequest) {
  session.set(await request<Session>("session", "POST", credentials));
}

export function SignIn({ current, linkError }: { current: Session; linkError: string }) {
  useTitle("Sign in");
  const [error, setError] = useState(linkError);
  const [isBusy, setBusy] = useState(false);
  const attempt = (credentials: SignInRequest) => {
    if (isBusy) return;
    setBusy(true);
    setError("");
    signIn(credentials)
      .catch((failure: unknown) => setError(toRequestError(failure).message))
      .finally(() => setBusy(false));
  };
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget as HTMLFormElement);
    attempt({ user: String(form.get("user")), password: String(form.get("password")) });
  };
  if (current.link_only) {
    return (
      <main class="sign-in">
        <div class="panel">
          <h1>Sign in to Muster</h1>
          {error && <ErrorNote>{error}</ErrorNote>}
          <p>
            A link signs you in once. Run <code>muster ui</code> again for a new one.
          </p>
        </div>
      </main>
    );
  }
  return (
    <main class="sign-in">
      <form class="panel" method="post" onSubmit={submit}>
        <h1>Sign in to Muster</h1>
        <p class="muted">on {current.node}</p>
        {current.certificate_user !== null && (
          <button type="button" class="primary" onClick={() => attempt({ certificate: true })}>
            Sign in as {current.certificate_user} with your certificate
          </button>
        )}
        <label class="field">
          <span>User</span>
          <input name="user" type="text" autocomplete="username" autocapitalize="none" required autofocus />
        </label>
        <label class="field">
          <span>Password</span>
          <input name="password" type="password" autocomplete="current-password" required />
        </label>
        {error && <ErrorNote>{error}</ErrorNote>}
        <button type="submit" class={current.certificate_user === null ? "primary" : ""} aria-disabled={isBusy}>
          Sign in
        </button>
        <p class="muted">
          Without a password, run <code>muster ui</code> in a shell. It prints a link that signs you in.
        </p>
      </form>
    </main>
  );
}
