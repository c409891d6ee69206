// The banners, the summary tiles, the findings, the backups and the Raft members.

/** @import { Catalogue, Check, Feed, JournalEntry, Raft, State, Timings } from "./api.js" */
/** @import { Child, Tone } from "./dom.js" */
/** @import { Member } from "./topology.js" */
import { badge, bytes, capitalize, clock, duration, element, indicator, note, prose, table } from "./dom.js";
import { pendingChange } from "./timeline.js";
import { holdsLock, leaderOf, leads, MAX_POLL_GAP_MS, runsAsPrimary } from "./topology.js";

/**
 * What the page knows besides the last state.
 * @typedef {object} Evidence
 * @property {boolean} stale Whether that state is out of date.
 * @property {Timings | null} timings
 * @property {Check | null} forecast The last check that found a leader.
 * @property {Map<string, JournalEntry[]>} journals
 */
/** @typedef {[tone: Tone, label: string, headline: string, detail: string]} Incident */

const MAX_BACKUP_ROWS = 10;
/** @type {Record<string, [tone: Tone, label: string]>} */
const BACKUP_STATES = {
  ok: ["ok", "OK"],
  page_errors: ["critical", "Page errors"],
  damaged: ["critical", "Damaged"],
  lacks_wal: ["critical", "Lacks WAL"],
  other_timeline: ["warning", "Other timeline"],
};
const SEVERITIES = ["critical", "warning", "info"];
const FAILOVER = "Failover in progress";
const PLANNED = "Planned operation in progress";
/** The phases of an upgrade or a restore in which the primary is stopped on purpose. */
const CUTOVER = ["stopping", "converting", "installing", "committed", "starting"];
/** The unanswered polls after which a leader counts as down. Replicas keep their connections to a frozen node, which takes more. */
const POLLS_UNTIL_DEAD = 2;
const POLLS_UNTIL_FROZEN = 3;
/** How long after `ttl` a lock may still be listed. */
const EXPIRY_GRACE_MS = 5_000;
/** How long an election may take before the page stops expecting a winner. */
const ELECTION_MS = 15_000;

/**
 * The operation for which the primary is stopped. Without the store, its phase may be out of date.
 * @param {State} state
 */
function cutoverOf({ operation, store }) {
  return operation && store.reachable && CUTOVER.includes(operation.phase) ? operation : null;
}

/**
 * The overall status. Except in a cutover, what the page sees itself can only make the result of the check worse.
 * @param {Feed<State>} state
 * @param {Feed<Check>} check
 * @param {Member[]} members
 * @returns {[Tone, string]}
 */
export function verdict(state, check, members) {
  if (!state.data) return ["neutral", state.error ? "No data" : "Loading"];
  if (state.stale) return ["neutral", "Stale"];
  const checked = check.stale ? undefined : check.data?.status;
  const leaderResponds = members.some((member) => holdsLock(member) && member.status);
  if (!leaderResponds || members.filter(runsAsPrimary).length > 1) return ["critical", "Critical"];
  if (cutoverOf(state.data)) return ["info", "Planned operation"];
  if (checked === "critical") return ["critical", "Critical"];
  if (checked === "warning" || members.some((member) => member.listed && !member.status)) return ["warning", "Warning"];
  return checked === "ok" ? ["ok", "Healthy"] : ["neutral", "Not checked"];
}

/**
 * @param {Feed<State>} feed
 * @param {Member[]} members
 */
export function renderBanners(feed, members) {
  const state = feed.data;
  if (!state) return [feed.error !== null && banner("critical", "The agent does not provide its state.", `Last attempt: ${feed.error}.`)];
  if (feed.stale) {
    const links = members.filter(({ name }) => name !== state.name).flatMap(link);
    const detail = `This page shows the state of ${clock(feed.receivedAt)} and keeps retrying.`;
    return [banner("critical", `No update from ${state.name}.`, detail, links.length > 0 && " Other members:", ...links)];
  }
  const { store, cluster, operation } = state;
  const primaries = members.filter(runsAsPrimary).map(({ name }) => name);
  const failsafe = members.some(({ status }) => status?.failsafe_mode_is_active);
  const scheduled = cluster?.scheduled_switchover;
  return [
    primaries.length > 1 && banner("critical", "More than one member runs as a primary:", `${primaries.join(", ")}.`),
    !store.reachable &&
      banner("critical", `${state.name} cannot reach the store.`, "Roles and lag come from the members. The lock holder is unknown."),
    store.reachable && !members.some(holdsLock) && banner("critical", "No member holds the leader lock."),
    failsafe && banner("warning", "Failsafe mode is active.", "The primary keeps running while every member acknowledges it."),
    cluster?.pause && banner("warning", "Maintenance mode.", "Automatic failover is disabled."),
    operation && banner("info", `${PLANNED}.`, `${capitalize(operation.summary)}.`),
    scheduled &&
      banner("info", "A switchover is scheduled", `for ${clock(Date.parse(scheduled.at))}, to ${scheduled.to ?? "any candidate"}.`),
  ];
}

/**
 * @param {Tone} tone
 * @param {string} headline
 * @param {Child[]} detail
 */
function banner(tone, headline, ...detail) {
  return element("p", `banner ${tone}`, element("strong", "", headline), " ", ...detail);
}

/**
 * A link to a member's own status page. Its URL comes from the store, so only HTTP and HTTPS are accepted.
 * @param {Member} member
 */
function link({ name, listing }) {
  const api = listing?.api_url ?? "";
  if (!/^https?:\/\//.test(api) || !URL.canParse(api)) return [];
  const anchor = element("a", "", name);
  anchor.setAttribute("href", new URL("ui", api).href);
  return [anchor];
}

/**
 * @param {State} state
 * @param {Feed<Check>} check
 * @param {Member[]} members
 * @param {Evidence} evidence
 */
export function renderSummary(state, check, members, evidence) {
  const { store } = state;
  const incident = incidentOf(state, members, evidence);
  const leader = leaderOf(members);
  const responding = members.filter(({ status }) => status).length;
  const lastSeen = store.last_seen ? `Last read ${clock(store.last_seen * 1000)}` : "Never read";
  return [
    tile("leader", "Leader", leader?.name ?? (store.reachable ? "None" : "Unknown"), leader && leaderDetail(leader)),
    tile("members", "Members", `${responding} of ${members.length}`, "Responding"),
    tile("store", "Store", store.reachable ? "Reachable" : "Unreachable", lastSeen),
    backupTile(state),
    incident ? incidentTile(incident) : successorTile(check, members),
  ];
}

/** @param {State} state */
function backupTile({ backups, time }) {
  if (!backups) return tile("backup", "Last backup", "None", "Not configured");
  const { last_success_ms: ended, running_on: member, failed, overdue } = backups;
  const age = ended === null ? "None" : `${duration(Math.max(Date.parse(time) - ended, 0))} ago`;
  if (failed || overdue) return tile("backup", "Last backup", age, indicator("warning", failed ? "A backup failed" : "Overdue"));
  return tile("backup", "Last backup", age, member ? `Running on ${member}` : ended !== null && clock(ended));
}

/** @param {Incident} incident */
function incidentTile([tone, label, headline, detail]) {
  return tile(`successor incident ${tone}`, label, headline, ...prose(detail));
}

/**
 * What is happening, if no leader serves.
 * @param {State} state
 * @param {Member[]} members
 * @param {Evidence} evidence
 * @returns {Incident | null}
 */
function incidentOf(state, members, evidence) {
  const holder = members.find(holdsLock);
  if (evidence.stale) return ["neutral", "Primary state unknown", "No current data", `${state.name} does not respond to this page.`];
  const cutover = cutoverOf(state);
  if (cutover) return ["info", PLANNED, "Cutting over", `${capitalize(cutover.summary)}.`];
  if (leads(leaderOf(members)?.status ?? null)) return null;
  if (!state.store.reachable) return ["warning", "Primary state unknown", "No primary responds", "A failover needs the store."];

  const formerLeaders = members.filter(({ ledAt, listed, listing }) => ledAt > 0 || (!listed && listing?.role === "leader"));
  const lastSeen = formerLeaders.sort((a, b) => b.ledAt - a.ledAt)[0];
  const pending = pendingChange(evidence.journals, lastSeen?.ledAt ?? 0);
  const former = pending?.facts.former_leader ?? pending?.member ?? lastSeen?.name;
  const request = pending?.facts.request;
  if (state.cluster?.pause && !request) return ["warning", "Maintenance mode", "No primary responds", "Automatic failover is disabled."];
  if (holder && !holder.status) return silentLeader(state, holder, members, evidence);
  const promoting = holder?.status?.state === "running" && holder.status.role === "replica" && holder.name !== former;
  if (holder && !promoting && !request && (!former || holder.name === former)) return ailingLeader(holder, evidence);
  const stalled = pending?.rule === "lock.free" && Date.parse(state.time) - pending.time > ELECTION_MS;
  if (!holder && (!former || stalled)) {
    return [
      "critical",
      "No leader",
      former ? `No member has replaced ${former}` : "The lock is free",
      "`quoratectl why` shows the reasons.",
    ];
  }

  const step = !holder
    ? "The members are electing a leader."
    : holder.name === former
      ? "It is shutting down."
      : `${holder.name} is being promoted.`;
  if (request) return ["info", `${capitalize(request)} in progress`, `${former} steps down`, step];
  // The journals arrive after the state. Until then, a former leader that is still registered may be in a switchover.
  const departed = lastSeen && (!lastSeen.listed || (lastSeen.silence?.polls ?? 0) >= POLLS_UNTIL_DEAD);
  if (!pending && !departed) return ["warning", "Leader change in progress", "No primary yet", step];
  return ["critical", FAILOVER, `${former} is down`, holder ? step : `${step} ${outlook(former, evidence).text}`];
}

/**
 * A lock holder whose agent does not respond.
 * @param {State} state
 * @param {Member} holder
 * @param {Member[]} members
 * @param {Evidence} evidence
 * @returns {Incident}
 */
function silentLeader(state, { name, silence, ledAt, time }, members, evidence) {
  /** @type {(detail: string) => Incident} */
  const unconfirmed = (detail) => ["warning", "Primary not responding", `${name} holds the lock`, detail];
  const { since, polls } = silence ?? { since: time, polls: 0 };
  const ttl = evidence.timings?.ttl;
  const peers = members.filter((member) => member.listed && member.name !== name && member.name !== state.name);
  const connected = members.filter(({ status }) => status?.replication_state === "streaming" && !status.tags?.replicatefrom);
  if (connected.some(({ receivedWalAt }) => receivedWalAt > Math.max(since, time - MAX_POLL_GAP_MS)))
    return unconfirmed("Its replicas still receive WAL.");
  if (name === state.name || (peers.length > 0 && peers.every(({ status }) => !status)))
    return unconfirmed(`The fault may be in the connections of ${state.name}.`);
  if (ttl && time - since > ttl + EXPIRY_GRACE_MS)
    return unconfirmed("The lock has outlasted `ttl`, so its agent may still be renewing it.");
  if (state.cluster?.pause || polls < (connected.length > 0 ? POLLS_UNTIL_FROZEN : POLLS_UNTIL_DEAD))
    return unconfirmed("A failure is not confirmed.");

  const watched = since - ledAt <= MAX_POLL_GAP_MS;
  const left = ttl && Math.ceil(((watched ? ledAt : since) + ttl - time) / 1000);
  const when = left === undefined ? "within `ttl`" : left > 0 ? `in ${watched ? "about" : "at most"} ${left}\u00a0s` : "at any moment";
  const { label, text } = outlook(name, evidence);
  const headline = connected.length > 0 ? `${name} does not respond` : `${name} is down`;
  return ["critical", label, headline, `Unless renewed, its lock expires ${when}. ${text}`];
}

/**
 * A lock holder whose agent responds, but whose PostgreSQL does not serve.
 * @param {Member} holder
 * @param {Evidence} evidence
 * @returns {Incident}
 */
function ailingLeader({ name, status }, evidence) {
  if (status?.state === "restarting") return ["info", "Restart in progress", `${name} is restarting`, "It keeps the leader lock."];
  if (status?.quorate?.health?.status === "failed" && status.state !== "stopping") {
    const { label, text } = outlook(name, evidence);
    return ["critical", label, `PostgreSQL has failed on ${name}`, text];
  }
  const condition = status?.state === "running" ? "in recovery" : (status?.state ?? "unknown");
  return ["warning", "Primary not serving", `${name} holds the lock`, `State of PostgreSQL: ${condition}.`];
}

/**
 * Who is expected to replace a failed leader.
 * @param {string | undefined} leader
 * @param {Evidence} evidence
 */
function outlook(leader, { forecast }) {
  if (!forecast || forecast.leader !== leader) return { label: FAILOVER, text: "The successor is not known yet." };
  const { successor, candidates } = forecast.failover;
  if (successor === null) return { label: "Primary down", text: "No member is expected to take over. See the findings." };
  return { label: FAILOVER, text: `${candidates?.join(" or ") ?? successor} is expected to take over.` };
}

/** @param {Member} leader */
function leaderDetail(leader) {
  if (!leader.status) return "Holds the lock, but does not respond";
  return holdsLock(leader) ? `Timeline ${leader.status.timeline ?? "unknown"}` : "Not confirmed by the store";
}

/**
 * @param {Feed<Check>} check
 * @param {Member[]} members
 */
function successorTile({ data, stale, error }, members) {
  const label = "If the primary failed now";
  if (!data || stale) return tile("successor", label, "Unknown", data || error ? "No current check result" : "Checking…");
  const { successor, summary } = data.failover;
  const leaderChanged = members.some((member) => holdsLock(member) && member.name !== data.leader);
  const successorLost = members.some(({ name, listed, status }) => name === successor && !(listed && status));
  if (leaderChanged || successorLost) return tile("successor", label, "Unknown", "The cluster has changed since the last check");
  return tile("successor", label, successor === null ? "No successor" : `${successor} takes over`, ...prose(summary));
}

/**
 * @param {string} name
 * @param {string} label
 * @param {string} value
 * @param {Child[]} detail
 */
function tile(name, label, value, ...detail) {
  return element("div", `tile ${name}`, element("h2", "", label), element("strong", "", value), element("small", "", ...detail));
}

/** @param {Check} check */
export function renderFindings({ findings }) {
  if (findings.length === 0) return element("p", "note", indicator("ok", "The check found no problems."));
  const sorted = findings.toSorted((a, b) => SEVERITIES.indexOf(a.severity) - SEVERITIES.indexOf(b.severity));
  const items = sorted.map(({ severity, code, member, cause, fix }) => {
    const subject = element("strong", "", member ?? "Cluster");
    const heading = element("div", "heading", badge(severity, capitalize(severity)), subject, element("span", "aside", code));
    return element("li", "", heading, element("p", "", ...prose(cause)), fix && element("p", "muted", "Fix: ", ...prose(fix)));
  });
  return element("ul", "entries", ...items);
}

/** @param {Raft} raft */
export function renderRaft(raft) {
  if (!raft.peers) return [note(`The Raft node reports no status: ${raft.problem ?? "unknown reason"}`)];
  const own = { address: raft.address, role: raft.role, link: indicator("ok", "This node"), index: raft.last_index };
  const peers = raft.peers.map(({ address, voter, absent, connected, match_index }) => ({
    address,
    role: address === raft.leader ? "leader" : voter ? "voter" : "learner",
    link: connected ? indicator("ok", "Connected") : indicator("critical", absent ? "Never joined" : "Disconnected"),
    index: match_index,
  }));
  const rows = [own, ...peers]
    .sort((a, b) => a.address.localeCompare(b.address, "en", { numeric: true }))
    .map(({ address, role, link, index }) => {
      const cells = [address, capitalize(role === "follower" ? "voter" : role), link, String(index ?? "–")];
      return element("tr", "", ...cells.map((cell) => element("td", "", cell)));
    });
  const quorum = raft.has_quorum ? badge("ok", "Quorum") : badge("critical", "No quorum");
  return [
    element("div", "heading", quorum, element("span", "muted", `Term ${raft.term} · commit index ${raft.commit}`)),
    raft.storage_problem !== null && banner("critical", "Storage problem:", raft.storage_problem),
    table(["Address", "Role", "Connection", "Index"], rows),
  ];
}

/** @param {Catalogue} catalogue */
export function renderBackups({ backups, windows, bytes: size }) {
  if (backups.length === 0) return [note("The repository has no backups yet.")];
  const spans = windows.map(({ from_ms, to_ms }) => `${clock(from_ms)} to ${clock(to_ms)}`).join(", ");
  const reach = spans ? badge("ok", `Restorable: ${spans}`) : badge("critical", "Nothing can be restored");
  const rows = backups
    .slice(-MAX_BACKUP_ROWS)
    .reverse()
    .map(({ type, ended_ms, repository_bytes, state }) => {
      const [tone, label] = BACKUP_STATES[state] ?? ["warning", state];
      const cells = [clock(ended_ms), capitalize(type), bytes(repository_bytes), indicator(tone, label)];
      return element("tr", "", ...cells.map((cell) => element("td", "", cell)));
    });
  return [
    element("div", "heading", reach, element("span", "muted", `${backups.length} in the repository · ${bytes(size)}`)),
    table(["Ended", "Type", "Stored", "State"], rows),
  ];
}
