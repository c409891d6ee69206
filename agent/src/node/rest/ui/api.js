// The responses that the page reads, and the polling that keeps them current.

/**
 * A member's `GET /patroni`.
 * @typedef {object} Status
 * @property {string} [state]
 * @property {string} [role]
 * @property {string} [site]
 * @property {number | null} [timeline]
 * @property {string} [replication_state]
 * @property {{location?: number, received_location?: number, replayed_location?: number, paused?: boolean}} [xlog]
 * @property {{application_name?: string}[]} [replication]
 * @property {Record<string, unknown>} [tags]
 * @property {boolean} [pending_restart]
 * @property {boolean} [failsafe_mode_is_active]
 * @property {{health?: {status: string}}} [quorate]
 */

/**
 * A member in `GET /cluster`.
 * @typedef {object} Listing
 * @property {string} name
 * @property {string} role
 * @property {string} state
 * @property {string | null} [api_url]
 * @property {string} [host]
 * @property {number} [port]
 * @property {string} [site]
 * @property {number} [timeline]
 * @property {number | "unknown"} [replay_lag]
 * @property {Record<string, unknown>} [tags]
 * @property {boolean} [pending_restart]
 */

/**
 * @typedef {object} Backups
 * @property {number | null} last_success_ms
 * @property {string | null} running_on
 * @property {boolean} failed
 * @property {boolean} overdue
 * @property {Catalogue | null} [catalogue] What the node has last read in the repository.
 */

/**
 * @typedef {object} Catalogue
 * @property {{label: string, type: string, ended_ms: number, repository_bytes: number, state: string}[]} backups Oldest first.
 * @property {{from_ms: number, to_ms: number}[]} windows The spans of time that can be restored.
 * @property {number} bytes
 */

/**
 * `GET /raft`. A node that cannot report its status has only `problem`.
 * @typedef {object} Raft
 * @property {string} [problem]
 * @property {string} address
 * @property {string} role
 * @property {string | null} leader
 * @property {number} term
 * @property {number} commit
 * @property {number} last_index
 * @property {boolean} has_quorum
 * @property {string | null} storage_problem
 * @property {{address: string, voter: boolean, absent: boolean, connected: boolean, match_index: number | null}[]} [peers]
 */

/**
 * `GET /ui/state`.
 * @typedef {object} State
 * @property {string} name
 * @property {string} scope
 * @property {string} time
 * @property {{reachable: boolean, last_seen: number}} store
 * @property {{members: Listing[], pause?: boolean, scheduled_switchover?: {at: string, to?: string}} | null} cluster
 * @property {Record<string, {status: Status | null, error: string | null}>} members
 * @property {Record<string, string>} [absent] Members without a key, by slot name or Raft address, and what remains of each.
 * @property {{phase: string, summary: string} | null} operation The major upgrade or restore in progress.
 * @property {Backups | null} backups
 * @property {Raft | null} raft
 */

/**
 * `GET /check`.
 * @typedef {object} Check
 * @property {"ok" | "warning" | "critical"} status
 * @property {string | null} leader
 * @property {{successor: string | null, candidates?: string[], summary: string}} failover
 * @property {{severity: "info" | "warning" | "critical", code: string, member: string | null, cause: string, fix: string}[]} findings
 */

/** @typedef {{time: string, last_time: string, rule: string, what: string, facts?: Record<string, string>}} JournalEntry */
/** @typedef {[timeline: number, lsn: number, reason: string, time?: string, leader?: string]} HistoryLine */
/** @typedef {{history: HistoryLine[] | null, journals: Record<string, JournalEntry[]>}} Events `GET /ui/events`. */

/** @typedef {{ttl?: unknown, quorate?: {low_ttl?: unknown, hang_timeout?: unknown}}} Config `GET /config`. */
/** @typedef {{ttl: number, hang: number}} Timings `ttl` and `hang_timeout` in milliseconds. */

/** @type {Record<string, number>} */
const UNIT_MS = { ms: 1, s: 1_000, min: 60_000, h: 3_600_000, d: 86_400_000 };

/**
 * The timings in effect, with the agent's defaults and minimums.
 * @param {Config} config
 * @returns {Timings}
 */
export function timingsOf({ ttl, quorate }) {
  /** @type {(setting: unknown) => number} */
  const ms = (setting) => {
    const [, amount, unit = "s"] = String(setting).match(/^([\d.]+)\s*([a-z]+)?$/) ?? [];
    return Number(amount) * (UNIT_MS[unit] ?? 0);
  };
  const lease = Math.max(ms(ttl) || 30_000, /^(true|on|yes|1)$/i.test(String(quorate?.low_ttl)) ? 5_000 : 20_000);
  return { ttl: lease, hang: ms(quorate?.hang_timeout) || Math.max(lease / 2, 10_000) };
}

/** Longer than the agent needs to give up on the store and on members that are down. */
const TIMEOUT_MS = 30_000;
/** How late a response may be before the previous one counts as stale. */
const GRACE_MS = 6_000;
/** The interval after `hurry`, and how long it applies. It outlasts the agent's response caches. */
const HURRIED_INTERVAL_MS = 3_000;
const HURRY_MS = 12_000;

/**
 * The last good response of one route. At most one request is in flight.
 * @template T
 */
export class Feed {
  /** @type {T | null} */
  data = null;
  /** @type {string | null} Why the last request failed. */
  error = null;
  receivedAt = 0;
  #finishedAt = Number.NEGATIVE_INFINITY;
  #hurryUntil = 0;
  #busy = false;

  /**
   * @param {string} path
   * @param {number} intervalMs
   * @param {keyof T & string} [field] A field of every valid response. An older agent answers an unknown path with its status.
   */
  constructor(path, intervalMs, field) {
    this.path = path;
    this.intervalMs = intervalMs;
    this.field = field;
  }

  get stale() {
    return this.data !== null && (this.error !== null || Date.now() - this.receivedAt > this.intervalMs + GRACE_MS);
  }

  /** Polls faster for a while, because the cluster has changed. */
  hurry() {
    this.#hurryUntil = performance.now() + HURRY_MS;
  }

  /** Sends a request if one is due. Returns the response if there is a new one. */
  async poll() {
    const now = performance.now();
    const interval = now < this.#hurryUntil ? HURRIED_INTERVAL_MS : this.intervalMs;
    if (this.#busy || now - this.#finishedAt < interval) return null;
    this.#busy = true;
    try {
      this.data = await this.#fetch();
      this.receivedAt = Date.now();
      this.error = null;
      return this.data;
    } catch (error) {
      this.error = error instanceof ResponseError ? error.message : "no response";
      return null;
    } finally {
      this.#busy = false;
      this.#finishedAt = performance.now();
    }
  }

  /** @returns {Promise<T>} */
  async #fetch() {
    // A page opened as `user:password@host` cannot fetch relative URLs, so resolve against the origin.
    const url = new URL(this.path, location.origin + location.pathname);
    const response = await fetch(url, { cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) });
    const body = await response.json().catch(() => null);
    if (this.field ? body?.[this.field] : response.ok && body) return body;
    throw new ResponseError(response.ok ? "unexpected response" : `HTTP ${response.status}`);
  }
}

class ResponseError extends Error {}
