// The health summary: availability, findings and headroom.
import type { Overview } from "../api.ts";
import type { FeedState } from "../feed/feed.ts";
import { clock, formatDuration, formatTimestamp, percent } from "../format.ts";
import { Icon } from "../ui/icon.tsx";
import { Findings } from "./findings.tsx";
import { Headroom } from "./headroom.tsx";
import type { HealthStatus } from "./status.ts";

interface Props {
  status: HealthStatus;
  feedState: FeedState;
}

export function HealthPanel({ status, feedState }: Props) {
  const { overview, history, staleMs } = feedState;
  const tint = status.level === "warn" || status.level === "bad" ? status.level : "";
  const now = (overview?.at_unix_ms ?? 0) + staleMs;
  const isStale = staleMs > 0;
  return (
    <section class={`health ${tint}`} aria-label="Cluster health">
      <div class="top">
        <div class="verdict">
          <Icon of={status.level} />
          <div>
            <h1>{status.headline}</h1>
            <p>{status.summary}</p>
            {status.since !== null && (
              <p class="since">
                Since {formatTimestamp(status.since, now)}
                {now - status.since >= 1000 && `, for ${formatDuration(now - status.since)}`}
              </p>
            )}
          </div>
        </div>
        {overview?.has_details && <Headroom overview={overview} day={history?.day ?? null} isStale={isStale} />}
      </div>
      <Findings findings={status.findings} />
      {overview && !isStale && <Jobs overview={overview} />}
      {overview && !isStale && <Findings findings={overview.notices} />}
    </section>
  );
}

function Jobs({ overview: { jobs } }: { overview: Overview }) {
  if (jobs.length === 0) return null;
  return (
    <ul class="findings jobs" aria-label="In progress">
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

/** Shows which node provides the data and how fresh it is. */
export function Freshness({ feedState: { overview, staleMs, interval } }: { feedState: FeedState }) {
  if (!overview) return null;
  const age = staleMs > 0 ? `${formatDuration(staleMs)} old` : interval > 1 ? `every ${interval} s` : "live";
  return (
    <span class={`live ${staleMs > 0 ? "old" : ""}`} title={`As of ${clock(overview.at_unix_ms)} UTC`}>
      <i aria-hidden="true" />
      <span>
        reported by <b>{overview.observed_by}</b>, {age}
      </span>
    </span>
  );
}
