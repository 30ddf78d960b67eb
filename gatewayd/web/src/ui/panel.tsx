// A part of the page with its heading.
import type { ComponentChildren } from "preact";

interface Props {
  id: string;
  title: string;
  /** What the heading leaves open, such as a unit. */
  about?: ComponentChildren;
  /** What belongs to the right of the heading. */
  tools?: ComponentChildren;
  children: ComponentChildren;
}

export function Sheet({ id, title, about, tools, children }: Props) {
  return (
    <section class="sheet" id={id} aria-labelledby={`${id}-title`}>
      <header>
        <h2 id={`${id}-title`}>{title}</h2>
        {about && <p>{about}</p>}
        {tools}
      </header>
      {children}
    </section>
  );
}
