// Actions. Each one shows the server's dry run, and is applied only if that plan still holds.

import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import type { Action, ActionRequest, ActionResult } from "../api";
import { generation } from "../cluster";
import { request, toRequestError } from "../http";
import { restoreLineEndings, withLineFeeds } from "../lineEndings";
import { route } from "../router";
import { Signal, useSignal } from "../signal";
import { Diff } from "./Diff";
import { ErrorNote, Note, TextBlock, WithCommands, readable } from "./basics";

const NOTICE_TIMEOUT_MS = 8_000;

interface Field {
  label: string;
  /** The value of a `checkbox` is empty unless it is checked. */
  kind: "number" | "line" | "file" | "value" | "checkbox";
  initial: string;
}

export interface ActionOffer {
  /** Label of the button that opens the dialog, and of the one that confirms. */
  verb: string;
  title: string;
  /** Values that the user enters before the dry run. */
  fields?: Field[];
  action(...values: string[]): Action;
  /** The text that the user means to replace; null for a missing key. If the dry run finds another one, it asks. */
  replaces?: string | null;
  /** Shows the opening button as a link with this text. */
  linkText?: string;
  isDisruptive?: boolean;
  onApplied?(): void;
}

const openOffer = new Signal<ActionOffer | null>(null);
const notice = new Signal<{ text: string; tone: string } | null>(null);

const send = (body: ActionRequest) => request<ActionResult>("action", "POST", body);

/** The caller checks the user's right. */
export function ActionButton(offer: ActionOffer) {
  return (
    <button
      type="button"
      class={offer.linkText ? "link" : "action"}
      title={offer.title}
      aria-haspopup="dialog"
      onClick={() => openOffer.set(offer)}
    >
      {offer.linkText ?? offer.verb}
    </button>
  );
}

function FieldInput({ field, value, onInput }: { field: Field; value: string; onInput(value: string): void }) {
  if (field.kind === "checkbox") {
    return (
      <label class="controls">
        <input type="checkbox" checked={value !== ""} onChange={(event) => onInput(event.currentTarget.checked ? "on" : "")} />
        {field.label}
      </label>
    );
  }
  const common = { value, onInput: (event: Event) => onInput((event.currentTarget as HTMLInputElement).value) };
  return (
    <label class="field">
      <span>{field.label}</span>
      {field.kind === "number" && <input {...common} type="number" min={0} required />}
      {field.kind === "line" && <input {...common} type="text" required />}
      {field.kind === "file" && <textarea {...common} rows={12} spellcheck={false} required />}
      {field.kind === "value" && <textarea {...common} rows={6} spellcheck={false} />}
    </label>
  );
}

function Plan({ plan }: { plan: ActionResult }) {
  return (
    <>
      <h3>Dry run</h3>
      {plan.lines.length === 0 ? (
        <Note>Nothing would change.</Note>
      ) : (
        <pre class="text plan" tabIndex={0} role="group" aria-label="Planned changes">
          {plan.lines.map((line) => (
            <span class="line">{readable(line)}</span>
          ))}
        </pre>
      )}
      {plan.warnings.map((warning) => (
        <p class="note warning">
          <span class="state warning">Warning:</span> <WithCommands text={warning} />
        </p>
      ))}
      {/* The browser submits the form only once each required box is checked. */}
      {plan.questions.map((question) => (
        <label key={plan.plan + question} class="note warning question">
          <input type="checkbox" required /> <WithCommands text={question} />
        </label>
      ))}
    </>
  );
}

/** `seen` is the text that the page showed when the dialog opened. */
function Replacement({ plan: { plan, replacement }, seen }: { plan: ActionResult; seen?: string | null }) {
  if (!replacement) return null;
  const { before, after } = replacement;
  return (
    <>
      {seen !== undefined && seen !== before && (
        <>
          <label key={plan} class="note warning question">
            <input type="checkbox" required />{" "}
            {before === null ? "Another client has deleted it. Create it again." : "Another client has written this text. Replace it."}
          </label>
          {before !== null && <TextBlock label="Text of the other client">{before}</TextBlock>}
        </>
      )}
      <Diff before={before ?? ""} after={after} />
    </>
  );
}

function ActionDialog({ offer }: { offer: ActionOffer }) {
  const fields = offer.fields ?? [];
  const dialog = useRef<HTMLDialogElement>(null);
  const [values, setValues] = useState(fields.map((field) => withLineFeeds(field.initial)));
  const [preview, setPreview] = useState<{ values: string[]; sent: string[]; plan: ActionResult } | null>(null);
  const [error, setError] = useState("");
  const [isBusy, setBusy] = useState(false);
  const [asksToDiscard, setAsksToDiscard] = useState(false);
  // A plan is valid only for the values that it was made for.
  const plan = preview?.values === values ? preview.plan : null;
  const isBlocked = isBusy || plan?.lines.length === 0;

  async function dryRun() {
    const sent = values.map((value, index) => restoreLineEndings(fields[index]!.initial, value));
    setPreview({ values, sent, plan: await send({ ...offer.action(...sent), dry_run: true }) });
  }

  async function apply(confirmed: ActionResult) {
    try {
      const { warnings } = await send({ ...offer.action(...preview!.sent), if_plan: confirmed.plan, yes: confirmed.questions.length > 0 });
      const late = warnings.filter((warning) => !confirmed.warnings.includes(warning)).join(" ");
      notice.set(late ? { text: late, tone: "warning" } : { text: `Requested: ${offer.title}`, tone: "ok" });
    } catch (failure) {
      const { status, message } = toRequestError(failure);
      setPreview(null);
      setError(status === 0 ? `${message}; the change may have been made` : message);
      if (status === 409) await dryRun();
      return;
    }
    generation.set(generation.value + 1);
    dialog.current?.close();
    offer.onApplied?.();
  }

  function advance() {
    if (isBlocked) return;
    setBusy(true);
    setError("");
    (plan ? apply(plan) : dryRun()).catch((failure: unknown) => setError(toRequestError(failure).message)).finally(() => setBusy(false));
  }

  // A browser lets a page refuse only the first `cancel` event, but every key.
  function keepEdit(event: KeyboardEvent) {
    if (event.key !== "Escape" || fields.every((field, index) => values[index] === withLineFeeds(field.initial))) return;
    event.preventDefault();
    setAsksToDiscard(true);
  }

  useLayoutEffect(() => {
    dialog.current!.showModal();
    if (fields.length === 0) advance();
  }, []);

  return (
    <dialog
      ref={dialog}
      aria-labelledby="action-title"
      onKeyDown={keepEdit}
      onClose={() => openOffer.value === offer && openOffer.set(null)}
    >
      <form onSubmit={(event) => (event.preventDefault(), advance())}>
        <h2 id="action-title">{offer.title}</h2>
        {fields.map((field, index) => (
          <FieldInput field={field} value={values[index]!} onInput={(value) => setValues((current) => current.with(index, value))} />
        ))}
        {error && <ErrorNote>{error}</ErrorNote>}
        <div aria-live="polite">
          {plan ? <Plan plan={plan} /> : isBusy && <p class="note loading">Planning…</p>}
          {plan && <Replacement plan={plan} seen={offer.replaces} />}
        </div>
        <div class="controls">
          {asksToDiscard && <span role="alert">Discard your edit?</span>}
          <button type="button" onClick={() => dialog.current!.close()}>
            {asksToDiscard ? "Discard" : "Cancel"}
          </button>
          {/* The second click of a double click must not confirm a plan that has just appeared. */}
          <button
            type="submit"
            class={plan && offer.isDisruptive ? "primary disruptive" : "primary"}
            aria-disabled={isBlocked}
            onClick={(event) => event.detail > 1 && event.preventDefault()}
          >
            {plan ? offer.verb : "Dry run"}
          </button>
        </div>
      </form>
    </dialog>
  );
}

/** Shows the open dialog, and the notice of the last action. */
export function ActionHost() {
  const offer = useSignal(openOffer);
  const current = useSignal(notice);
  useEffect(() => {
    const timer = setTimeout(() => notice.set(null), NOTICE_TIMEOUT_MS);
    return () => clearTimeout(timer);
  }, [current]);
  useEffect(() => {
    const unsubscribe = route.subscribe(() => openOffer.set(null));
    return () => (unsubscribe(), openOffer.set(null), notice.set(null));
  }, []);
  return (
    <>
      {offer && <ActionDialog key={offer} offer={offer} />}
      <div class="notice" role="status">
        {current && <p class={`state ${current.tone}`}>{current.text}</p>}
      </div>
    </>
  );
}
