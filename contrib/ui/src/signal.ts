// State that lives outside components.

import { useLayoutEffect, useState } from "preact/hooks";

export class Signal<T> {
  private listeners = new Set<() => void>();

  constructor(public value: T) {}

  set(value: T) {
    if (value === this.value) return;
    this.value = value;
    for (const listener of [...this.listeners]) listener();
  }

  /** Returns the function that unsubscribes. */
  subscribe(listener: () => void): () => void {
    this.listeners.add(listener);
    return () => void this.listeners.delete(listener);
  }
}

/** Returns the signal's value, and renders the component again when it changes. */
export function useSignal<T>(signal: Signal<T>): T {
  const [, setRendered] = useState(signal.value);
  useLayoutEffect(() => {
    const update = () => setRendered(() => signal.value);
    update();
    return signal.subscribe(update);
  }, [signal]);
  return signal.value;
}
