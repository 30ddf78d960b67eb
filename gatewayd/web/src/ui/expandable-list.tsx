// Shows the first items of a list and a button that reveals the rest.
import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { ShowMore } from "./show-more.tsx";

interface Props<T> {
  items: T[];
  /** The number of items shown initially. */
  limit: number;
  /** What the button calls the hidden items, such as "older events". */
  noun: string;
  children(item: T, index: number): ComponentChildren;
}

export function ExpandableList<T>({ items, limit, noun, children }: Props<T>) {
  const [showAll, setShowAll] = useState(false);
  const rest = items.length - limit;
  return (
    <>
      {(showAll || rest <= 1 ? items : items.slice(0, limit)).map(children)}
      {rest > 1 && (
        <li>
          <ShowMore isExpanded={showAll} expand={setShowAll}>
            Show {rest} {noun}
          </ShowMore>
        </li>
      )}
    </>
  );
}
