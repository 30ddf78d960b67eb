// Protections that a cluster may have.
import type { ComponentChildren } from "preact";
import type { Feature, Overview } from "../api";
import { Icon } from "../ui/icon";
import { Sheet } from "../ui/panel";
import { ChainCopies, tells } from "./chain";

export function Trust({ overview, names }: { overview: Overview; names: Map<string, string> }) {
  const { tamperlock, bft, chains } = overview;
  if (!tamperlock && !bft) return null;
  // The first partition stands for all groups in which nothing has happened. A node of an earlier release tells of no chains.
  const first = chains?.find((chain) => chain.kind === "data");
  const shown = chains?.filter((chain) => chain === first || tells(chain));
  return (
    <Sheet id="trust" title="Trust">
      {tamperlock && (
        <State title="TamperLock" about="is every copy the same?" feature={tamperlock}>
          {shown?.map((chain) => (
            <ChainCopies key={chain.group} chain={chain} names={names} now={overview.at_unix_ms} />
          ))}
        </State>
      )}
      {bft && <State title="Protection against hostile nodes" about="BFT" feature={bft} />}
    </Sheet>
  );
}

interface Props {
  title: string;
  about: string;
  feature: Feature;
  children?: ComponentChildren;
}

function State({ title, about, feature: { state, text }, children }: Props) {
  return (
    <div class="feature">
      <h3>
        {title} <small>{about}</small>
      </h3>
      <p class="state">
        <Icon of={state} says={state} />
        <span>{text}</span>
      </p>
      {children}
    </div>
  );
}
