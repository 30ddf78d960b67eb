// The first items of a list, and a button for the others.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";

interface Props<T> {
  items: T[];
  /** How many are shown at first. */
  most: number;
  /** What the others are called, such as: older events. */
  what: string;
  children(item: T, at: number): ComponentChildren;
}

export function Few<T>({ items, most, what, children }: Props<T>) {
  const [all, setAll] = useState(false);
  const rest = items.length - most;
  return (
    <>
      {(all || rest <= 1 ? items : items.slice(0, most)).map(children)}
      {!all && rest > 1 && (
        <li>
          <button type="button" class="plain" onClick={() => setAll(true)}>
            Show {rest} {what}
          </button>
        </li>
      )}
    </>
  );
}
