// Reconstructs the leader changes from the members' journals and the timeline history.
//
//   former leader         its failure, see `failureStart` ─┐ detection
//   former leader   request.accepted, demote.*, release.* ─┤ handover
//   any member                                  lock.free ─┤ election
//   new leader                                   race.won ─┤ promotion
//   new leader                               promote: done ─┘
//
// A journal is lost with its agent, so any of these can be missing. The history survives, but has only the time and the new leader.

/** @import { HistoryLine, JournalEntry, Timings } from "./api.js" */
import { badge, capitalize, clock, duration, element, note, prose } from "./dom.js";
import { MAX_POLL_GAP_MS } from "./topology.js";

/** @typedef {{member: string, time: number, rule: string, what: string, facts: Record<string, string>}} Occurrence */
/** @typedef {{time: number, to: string | undefined, elected: boolean, timeline?: number}} Takeover */
/** @typedef {{member: string, time: number, next: number}} Sighting The last poll at which a leader served, and the poll after it. */
/** @typedef {{time: number, bound: "at least" | "up to about", basis: string}} Start The estimated start of an outage. */
/** @typedef {{name: string, ms: number}} Phase */
/** @typedef {Takeover & {from: string | undefined, kind: string, cause: string, phases: Phase[], partial: boolean, start?: Start}} Change */

/** The tolerated difference between the members' clocks. */
const SKEW_MS = 5_000;
/** A history line has its file's modification time, which can be rounded down. */
const FILE_TIME_MS = 1_000;
const MAX_SHOWN = 20;
/** The rules by which a leader gives up the lock. */
const STEPS_DOWN = /^(request\.accepted|release\..*|demote\.(?!paused|nobody_else).*|promote\.script_failed)$/;
/** Those that follow the end of the lease. A frozen node records them when it resumes, so they do not date its failure. */
const OVERDUE = /^demote\.(lease_ended|lock_lost|no_lock)$/;
/** The rules that show that the leader's PostgreSQL is down. */
const SERVER_DOWN = /^(start\.(primary|read_only|crash_recovery|failed)|demote\.crashed|restart\.(asked|due))$/;

/**
 * The leader changes, newest first.
 * @param {Map<string, JournalEntry[]>} journals
 * @param {HistoryLine[]} history
 * @param {Sighting[]} sightings
 * @param {Timings | null} timings
 */
export function leaderChanges(journals, history, sightings, timings = null) {
  const occurrences = merge(journals);
  const all = takeovers(occurrences, history);
  const first = Math.max(all.length - MAX_SHOWN, 0);
  const changes = all.slice(first).map((takeover, index) => {
    const [previous, next] = [all[first + index - 1], all[first + index + 1]];
    const between = occurrences.filter(({ time }) => time > (previous?.time ?? 0) && time < (next?.time ?? Number.POSITIVE_INFINITY));
    return explain(takeover, previous, between, sightings, timings);
  });
  return changes.reverse();
}

/**
 * The first record of a leader change that has not ended: an accepted request, or the free lock.
 * @param {Map<string, JournalEntry[]>} journals
 * @param {number} ledAt When the page last saw a leader serve.
 */
export function pendingChange(journals, ledAt) {
  const all = merge(journals);
  const ended = all.findLastIndex(
    (one) => ["promoted", "switchover_aborted"].includes(one.facts.code ?? "") || (one.rule === "race.won" && alreadyLed(one)),
  );
  const rest = all.slice(ended + 1);
  // A new lock holder also ends the change, unless its own journal shows a promotion that has yet to finish.
  const winner = rest.findLast(({ rule }) => rule === "race.won")?.member;
  const held = rest.findLastIndex(
    ({ rule, facts }) => rule === "lock.held" && (facts.lock !== winner || facts.my_role === "standby_leader"),
  );
  const open = rest.slice(held + 1).filter(({ time }) => time > ledAt - SKEW_MS);
  const last = open.findLast(({ rule }) => rule === "lock.free" || rule === "request.accepted");
  return open.find(({ rule, facts }) => rule === last?.rule && facts.former_leader === last.facts.former_leader);
}

/**
 * All journals in time order. An entry that was repeated stands for its first and its last occurrence.
 * @param {Map<string, JournalEntry[]>} journals
 * @returns {Occurrence[]}
 */
function merge(journals) {
  const occurrences = [...journals].flatMap(([member, entries]) =>
    entries.flatMap(({ time, last_time, rule, what, facts = {} }) =>
      [...new Set([time, last_time])].map((text) => ({ member, time: Date.parse(text), rule, what, facts: withCodes(what, facts) })),
    ),
  );
  return occurrences.sort((a, b) => a.time - b.time);
}

/**
 * Adds the facts that an agent of release 0.1.0 states only in its sentences.
 * @param {string} what
 * @param {Record<string, string>} facts
 * @returns {Record<string, string>}
 */
function withCodes(what, facts) {
  const request = what.match(/^(switchover|manual failover):|: a (switchover|manual failover) was requested$/);
  const code = what === "promote: done" ? "promoted" : what.includes(": called off") ? "switchover_aborted" : "";
  const former = what.match(/^(?<lock>.*) holds the leader lock now; (?<former_leader>.*) held it before$/)?.groups;
  return { code, request: request?.[1] ?? request?.[2] ?? "", ...former, ...facts };
}

/**
 * The won elections, and the promotions in the history that belong to none of them. Oldest first.
 * @param {Occurrence[]} occurrences
 * @param {HistoryLine[]} history
 */
function takeovers(occurrences, history) {
  /** @type {Takeover[]} */
  const all = occurrences
    .filter((one) => one.rule === "race.won" && !alreadyLed(one))
    .map(({ member, time }) => ({ time, to: member, elected: true }));
  for (const [ended, , , text, to] of history) {
    const time = Date.parse(text ?? "");
    if (Number.isNaN(time)) continue;
    const election = all.findLast((one) => one.elected && one.to === to && one.time <= time + FILE_TIME_MS);
    const superseded = election && all.some((one) => one.time > election.time && one.time < time);
    if (election && !superseded && election.timeline === undefined) election.timeline = timelineAfter(ended, history);
    else all.push({ time, to, elected: false, timeline: timelineAfter(ended, history) });
  }
  return all.sort((a, b) => a.time - b.time);
}

/** @param {Occurrence} occurrence */
function alreadyLed({ facts }) {
  return facts.my_role === "primary" || facts.my_role === "standby_leader";
}

/**
 * Whether a member got the lock, by an entry that is not a takeover itself.
 * @param {Occurrence} one
 * @param {string | undefined} member
 */
function showsAcquisition(one, member) {
  if (one.rule === "race.won") return one.member === member && alreadyLed(one);
  return one.rule === "lock.held" && one.facts.lock === member && one.facts.former_leader !== undefined;
}

/**
 * The timeline that began where `ended` ended. A promotion can skip IDs, so the next line decides if there is one.
 * @param {number} ended
 * @param {HistoryLine[]} history
 */
function timelineAfter(ended, history) {
  return history.find(([timeline]) => timeline > ended)?.[0] ?? ended + 1;
}

/**
 * @param {Takeover} takeover
 * @param {Takeover | undefined} previous
 * @param {Occurrence[]} occurrences Those between the previous takeover and the next.
 * @param {Sighting[]} sightings
 * @param {Timings | null} timings
 * @returns {Change}
 */
function explain(takeover, previous, occurrences, sightings, timings) {
  const { time, to } = takeover;
  const before = occurrences.filter((one) => one.time <= time + SKEW_MS);
  // A slow member reports the previous vacancy late, and one with a slow clock reports the next vacancy early.
  const vacancies = before
    .filter((one) => one.rule === "lock.free")
    .filter((one) => !previous || one.time > previous.time + SKEW_MS || one.facts.former_leader === previous.to)
    .filter((one) => one.time <= time || one.facts.former_leader !== to);
  const from = vacancies.at(-1)?.facts.former_leader ?? previous?.to;
  // What happened before the former leader last took the lock belongs to another incident.
  const acquired = before.findLast((one) => one.time < time && showsAcquisition(one, from))?.time ?? 0;
  const freed = vacancies.find((one) => one.facts.former_leader === from && one.time > acquired);
  const own = before.filter((one) => one.member === from && (from !== to || one.time <= time));
  const calledOff = own.findLast((one) => one.facts.code === "switchover_aborted")?.time ?? 0;
  const steppedDown = own.find((one) => STEPS_DOWN.test(one.rule) && one.time > Math.max(calledOff, acquired));
  const promoted = occurrences.find(
    (one) => one.member === to && one.time >= time && (one.facts.code === "promoted" || one.rule === "history.key"),
  );

  const freedAt = freed && Math.min(freed.time, time);
  const wonAt = takeover.elected ? time : undefined;
  const cause = classify(from, to, steppedDown, freed);
  const handedOver = steppedDown && !OVERDUE.test(steppedDown.rule) ? steppedDown : undefined;
  const ledSince = Math.max(acquired, previous?.time ?? 0);
  const sighting = sightings.findLast((one) => one.member === from && one.time > ledSince && one.time <= time + SKEW_MS);
  // A leader that published its shutdown, or was asked to switch over, did not wait for the lock to expire.
  const recent = vacancies.filter((one) => one.time > acquired && one.time <= time);
  const stopped = recent.some((one) => one.facts.its_state === "stopped" || one.facts.released);
  const planned = cause.kind === "Switchover";
  let start;
  if (handedOver && !planned) {
    start = failureStart(
      own.filter((one) => one.time > ledSince && one.time <= handedOver.time),
      handedOver,
      timings,
    );
  } else if (!handedOver && freedAt !== undefined) {
    start = silenceStart(freedAt, ledSince, sighting, planned || stopped ? undefined : timings?.ttl);
  }
  const phases = [
    ...phase("Detection", start?.time, handedOver?.time ?? freedAt),
    ...phase("Handover", handedOver?.time, freedAt ?? wonAt),
    ...phase("Election", freedAt, wonAt),
    ...phase("Promotion", wonAt, promoted?.time),
  ];
  const partial = !(start || handedOver) || wonAt === undefined || promoted === undefined;
  return { ...takeover, from, ...cause, phases, partial, start };
}

/**
 * When PostgreSQL failed on a leader whose agent then gave up the lock.
 * @param {Occurrence[]} own Its journal, from taking the lock to giving it up.
 * @param {Occurrence} handedOver
 * @param {Timings | null} timings
 * @returns {Start | undefined}
 */
function failureStart(own, handedOver, timings) {
  if (handedOver.rule === "demote.store_lost") return undefined;
  const recovered = own.findLastIndex(
    ({ facts, what }) => facts.health === "healthy" || facts.code === "promoted" || what.endsWith(": PostgreSQL runs"),
  );
  const signs = own.slice(recovered + 1).filter(({ rule, facts }) => SERVER_DOWN.test(rule) || facts.health === "failed");
  // The success of a slow start is not recorded, so only the last sign surely belongs to this failure.
  const sign = signs.at(-1);
  if (!sign) return undefined;
  const hung = timings && sign.facts.health === "failed" && !/crashes|storage probe failed/.test(sign.what);
  if (hung)
    return {
      time: sign.time - timings.hang,
      bound: "at least",
      basis: "The start is estimated: `hang_timeout` before the agent declared the failure.",
    };
  return { time: sign.time, bound: "at least", basis: "Counted from when the agent found PostgreSQL down." };
}

/**
 * When a leader failed that left no record. The journals do not tell an expired lock from a released one, so this is a bound.
 * @param {number} freedAt
 * @param {number} ledSince
 * @param {Sighting | undefined} sighting
 * @param {number | undefined} ttl Undefined if it is unknown, or the lock was released.
 * @returns {Start | undefined}
 */
function silenceStart(freedAt, ledSince, sighting, ttl) {
  const bound = "up to about";
  if (sighting) {
    const age = freedAt - sighting.time;
    const watched = sighting.next - sighting.time <= MAX_POLL_GAP_MS;
    // An election in the store can restart the lease. A leader that was silent for even longer was still renewing it.
    const plausible = ttl === undefined ? watched : age <= (watched ? 2 * ttl : ttl);
    if (plausible) return { time: sighting.time, bound, basis: "Counted from when this page last saw the former leader serve." };
  }
  if (ttl === undefined) return undefined;
  const basis =
    "The start is estimated: one `ttl` before the lock was free. If the agent was shut down and released the lock, the outage was shorter.";
  return { time: Math.max(freedAt - ttl, ledSince), bound, basis };
}

/**
 * A phase, if both ends are known and differ. The entries of one HA cycle share a time, so a quick election has no duration.
 * @param {string} name
 * @param {number | undefined} start
 * @param {number | undefined} end
 * @returns {Phase[]}
 */
function phase(name, start, end) {
  return start !== undefined && end !== undefined && end > start ? [{ name, ms: end - start }] : [];
}

/**
 * @param {string | undefined} from
 * @param {string | undefined} to
 * @param {Occurrence | undefined} steppedDown
 * @param {Occurrence | undefined} freed
 */
function classify(from, to, steppedDown, freed) {
  const request = steppedDown?.rule === "request.accepted" ? steppedDown.facts.request : freed?.facts.request;
  if (request) return { kind: capitalize(request), cause: `A ${request} was requested.` };
  const kind = from === to ? "Re-promotion" : "Failover";
  if (steppedDown) return { kind, cause: `${from}: ${steppedDown.what}.` };
  if (freed) return { kind, cause: `${from} did not renew the leader lock in time, or released it.` };
  return { kind: "Promotion", cause: "No journal has the cause any more." };
}

/** @param {Change[]} changes */
export function renderTimeline(changes) {
  return changes.length > 0 ? element("ol", "entries", ...changes.map(entry)) : note("No failover or switchover is on record.");
}

/** @param {Change} change */
function entry({ kind, from, to, time, timeline, cause, phases, partial, start }) {
  const total = phases.reduce((sum, { ms }) => sum + ms, 0);
  const bar = phases.map(({ name, ms }) => {
    const segment = element("span", name.toLowerCase());
    segment.style.flexGrow = String((100 * ms) / total);
    return segment;
  });
  const legend = phases.map(({ name, ms }) =>
    element("li", `indicator ${name.toLowerCase()}`, name, element("span", "muted", duration(ms))),
  );
  const recorded = `${capitalize(start?.bound ?? "at least")} ${duration(total)}; other phases not recorded`;
  const sum = element("li", "total", partial ? recorded : `Total ${start ? `${start.bound} ` : ""}${duration(total)}`);
  const tone = kind === "Switchover" ? "info" : kind === "Promotion" ? "neutral" : "warning";
  const heading = element(
    "div",
    "heading",
    badge(tone, kind),
    element("strong", "", `${from ?? "unknown"} → ${to ?? "unknown"}`),
    element("span", "aside", timeline !== undefined && `timeline ${timeline} · `, clock(time)),
  );
  const details = total > 0 ? [element("div", "bar", ...bar), element("ul", "legend", ...legend, sum)] : [];
  return element(
    "li",
    "",
    heading,
    element("p", "", ...prose(cause)),
    ...details,
    total > 0 && start && element("small", "", ...prose(start.basis)),
  );
}
