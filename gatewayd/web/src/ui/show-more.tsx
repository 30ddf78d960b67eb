// A button that reveals the rest of a list. It stays on the page afterwards, so that it keeps the keyboard focus.
import type { ComponentChildren } from "preact";

interface Props {
  isExpanded: boolean;
  expand(isExpanded: boolean): void;
  /** The label while the rest is hidden. */
  children: ComponentChildren;
}

export function ShowMore({ isExpanded, expand, children }: Props) {
  return (
    <button type="button" class="plain" aria-expanded={isExpanded} onClick={() => expand(!isExpanded)}>
      {isExpanded ? "Show fewer" : children}
    </button>
  );
}
