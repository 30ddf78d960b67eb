// What comes first: whether reads and writes work, what to do, and how much more the cluster can bear.
import type { Overview } from "../api";
import type { Seen } from "../feed/feed";
import { clock, lasted, moment, percent } from "../format";
import { Icon } from "../ui/icon";
import { Findings } from "./findings";
import { Reserves } from "./headroom";
import type { Says } from "./status";

interface Props {
  says: Says;
  seen: Seen;
}

export function Head({ says, seen }: Props) {
  const { overview, history, silentFor } = seen;
  const tint = says.level === "warn" || says.level === "bad" ? says.level : "";
  const now = (overview?.at_unix_ms ?? 0) + silentFor;
  const isOld = silentFor > 0;
  return (
    <section class={`head ${tint}`} aria-label="State of the cluster">
      <div class="top">
        <div class="verdict">
          <Icon of={says.level} />
          <div>
            <h1>{says.headline}</h1>
            <p>{says.summary}</p>
            {says.since !== null && (
              <p class="since">
                Since {moment(says.since, now)}
                {now - says.since >= 1000 && `, for ${lasted(now - says.since)}`}
              </p>
            )}
          </div>
        </div>
        {overview?.has_details && <Reserves overview={overview} day={history?.day ?? null} isOld={isOld} />}
      </div>
      <Findings findings={says.findings} />
      {overview && !isOld && <Jobs overview={overview} />}
      {overview && !isOld && <Findings findings={overview.notices} />}
    </section>
  );
}

function Jobs({ overview: { jobs } }: { overview: Overview }) {
  if (jobs.length === 0) return null;
  return (
    <ul class="findings jobs" aria-label="Under way">
      {jobs.map((job) => (
        <li key={job.headline}>
          <h2>{job.headline}</h2>
          <span>{percent(job.share)}</span>
          <progress value={job.share} aria-label={job.headline} />
          <p>{job.text}</p>
        </li>
      ))}
    </ul>
  );
}

/** Who tells what the page shows, and how old it is. */
export function Live({ seen: { overview, silentFor, every } }: { seen: Seen }) {
  if (!overview) return null;
  const age = silentFor > 0 ? `${lasted(silentFor)} old` : every > 1 ? `every ${every} s` : "live";
  return (
    <span class={`live ${silentFor > 0 ? "old" : ""}`} title={`As of ${clock(overview.at_unix_ms)} UTC`}>
      <i aria-hidden="true" />
      <span>
        seen by <b>{overview.observed_by}</b>, {age}
      </span>
    </span>
  );
}
