// All machines as cells. The grid is one stop for the Tab key; the arrow keys move within it.

import { useState } from "preact/hooks";
import type { Machine } from "../api";
import { count, number } from "../format";
import { href, machineHref } from "../router";
import { MACHINE_STATES, toneOf } from "../states";
import { Note, State } from "./basics";

/** With more machines, cells have no room for names. */
const MAX_NAMED_CELLS = 30;

function describe(machine: Machine): string {
  return `${machine.name}: ${machine.state}, ${count(machine.active_units, "active unit")}${machine.note && `; ${machine.note}`}`;
}

function moveFocus(event: KeyboardEvent) {
  const cells = [...(event.currentTarget as HTMLElement).children] as HTMLElement[];
  const index = cells.indexOf(event.target as HTMLElement);
  const columns = cells.filter((cell) => cell.offsetTop === cells[0]!.offsetTop).length;
  const steps: Record<string, number> = {
    ArrowLeft: -1,
    ArrowRight: 1,
    ArrowUp: -columns,
    ArrowDown: columns,
    Home: -index,
    End: cells.length - 1 - index,
  };
  const step = steps[event.key];
  if (step === undefined || event.altKey || event.metaKey) return;
  event.preventDefault();
  cells[index + step]?.focus();
}

export function MachineGrid({ machines }: { machines: Machine[] }) {
  const [focusedId, setFocusedId] = useState("");
  const [pointedId, setPointedId] = useState("");
  if (machines.length === 0) return <Note>No machine has registered. Run muster join on a machine to add it.</Note>;
  const hasNames = machines.length <= MAX_NAMED_CELLS;
  const tabStop = machines.find((machine) => machine.id === focusedId) ?? machines[0];
  const pointed = machines.find((machine) => machine.id === pointedId);
  const idOf = (event: Event) => (event.target as HTMLElement).dataset.id ?? "";
  return (
    <>
      <div
        class={hasNames ? "grid named" : "grid"}
        role="group"
        aria-label="Machines; the arrow keys move between them"
        onKeyDown={moveFocus}
        onFocusIn={(event) => (setFocusedId(idOf(event)), setPointedId(idOf(event)))}
        onMouseOver={hasNames ? undefined : (event) => idOf(event) && setPointedId(idOf(event))}
      >
        {machines.map((machine) => (
          <a
            key={machine.id}
            data-id={machine.id}
            class={`cell ${toneOf(machine.state)}`}
            href={machineHref(machine.id)}
            tabIndex={machine === tabStop ? 0 : -1}
            title={describe(machine)}
          >
            {hasNames && (
              <>
                <strong>{machine.name}</strong>
                <span>{machine.state === "healthy" ? count(machine.active_units, "unit") : machine.state}</span>
              </>
            )}
          </a>
        ))}
      </div>
      {!hasNames && (
        <p class="grid-caption" aria-hidden="true">
          {pointed ? describe(pointed) : "Point at a machine to see its name."}
        </p>
      )}
    </>
  );
}

export function MachineLegend({ machines }: { machines: Machine[] }) {
  return (
    <>
      {MACHINE_STATES.map((state) => {
        const total = machines.filter((machine) => machine.state === state).length;
        return (
          total > 0 && (
            <a key={state} class="plain" href={href("machines", { state })}>
              <State label={`${number(total)} ${state}`} tone={toneOf(state)} />
            </a>
          )
        );
      })}
    </>
  );
}
