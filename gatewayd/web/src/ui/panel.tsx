// A section of the page with a heading.
import type { ComponentChildren } from "preact";

interface Props {
  id: string;
  title: string;
  /** Text that follows the heading, such as a unit. */
  subtitle?: ComponentChildren;
  /** Controls to the right of the heading. */
  controls?: ComponentChildren;
  children: ComponentChildren;
}

export function Panel({ id, title, subtitle, controls, children }: Props) {
  return (
    <section class="panel" id={id} aria-labelledby={`${id}-title`}>
      <header>
        <h2 id={`${id}-title`}>{title}</h2>
        {subtitle && <p>{subtitle}</p>}
        {controls}
      </header>
      {children}
    </section>
  );
}
