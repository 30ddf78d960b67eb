// Lists problems and notices with the commands that resolve them.
import type { Reason } from "../api.ts";
import { httpUrl, manualUrl } from "../ui/address.ts";
import { Command } from "../ui/command.tsx";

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
  const page = manualUrl(runbook);
  return (
    <li>
      <div>
        <h2>{headline || message}</h2>
        {means && <p>{means}</p>}
        <p class="more">
          {page && <a href={page}>Open the runbook</a>} {code && <code>{code}</code>}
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
  const page = httpUrl(to);
  return page ? <a href={page}>{to}</a> : <code>{to}</code>;
}
