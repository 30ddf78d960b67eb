// What is wrong, or worth doing, with the commands for it.
import type { Reason } from "../api";
import { manualAt, pageAt } from "../ui/address";
import { Command } from "../ui/command";

export function Findings({ findings }: { findings: Reason[] }) {
  if (findings.length === 0) return null;
  return (
    <ul class="findings">
      {findings.map((finding) => (
        <Finding key={`${finding.code} ${finding.node} ${finding.since_unix_ms}`} finding={finding} />
      ))}
    </ul>
  );
}

function Finding({ finding: { code, headline, means, message, runbook, steps } }: { finding: Reason }) {
  const page = manualAt(runbook);
  return (
    <li>
      <div>
        <h2>{headline || message}</h2>
        {means && <p>{means}</p>}
        <p class="more">
          {page && <a href={page}>What to do about it</a>} {code && <code>{code}</code>}
        </p>
      </div>
      <ol class="steps">
        {steps.map((step) => (
          <li key={step.text + step.command + step.link}>
            <span>{step.text}</span>
            {step.command ? <Command text={step.command} /> : <Link to={step.link} />}
          </li>
        ))}
      </ol>
    </li>
  );
}

function Link({ to }: { to: string }) {
  const page = pageAt(to);
  return page ? <a href={page}>{to}</a> : <code>{to}</code>;
}
