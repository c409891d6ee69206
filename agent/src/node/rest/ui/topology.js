// Combines the store's member list with the members' own responses, and shows them as a replication tree.

/** @import { Listing, State, Status } from "./api.js" */
/** @import { Tone } from "./dom.js" */
import { badge, bytes, capitalize, clock, element, indicator, note, table } from "./dom.js";

/**
 * @typedef {object} Member
 * @property {string} name
 * @property {Listing | null} listing Its last known record in the store.
 * @property {boolean} listed Whether the store is reachable and has that record now.
 * @property {Status | null} status Its own response to the last poll.
 * @property {string | null} error
 * @property {number} knownAt When the agent last mentioned it, by the browser's clock.
 * @property {number} polledAt When the page last received the state, by the same clock.
 * @property {number | null} lostAt When it stopped responding, by the agent's clock, if the page saw that happen.
 * @property {number} time The time of the last poll. This and the following times are by the agent's clock.
 * @property {{since: number, polls: number} | null} silence The consecutive polls that it has not answered.
 * @property {number} ledAt The last poll at which it served as the leader, or 0.
 * @property {number} receivedWalAt The last poll at which it had received new WAL, or 0.
 */

/** How long a member stays on the page after its key has expired. */
const KEEP_DEPARTED_MS = 3_600_000;
/** The longest gap between two polls that still dates the loss of a member. */
export const MAX_POLL_GAP_MS = 8_000;

/** @type {Record<string, [Tone, string]>} */
const ROLES = {
  leader: ["info", "Leader"],
  standby_leader: ["info", "Standby leader"],
  sync_standby: ["ok", "Sync standby"],
  quorum_standby: ["ok", "Quorum standby"],
};

/**
 * The members after a new response, by name.
 * @param {Member[]} previous
 * @param {State} state
 * @returns {Member[]}
 */
export function updateMembers(previous, state) {
  const now = Date.now();
  const time = Date.parse(state.time);
  const listings = new Map(state.cluster?.members.map((listing) => [listing.name, listing]));
  const polls = new Map(Object.entries(state.members));
  const kept = new Map(previous.filter((member) => now - member.knownAt < KEEP_DEPARTED_MS).map((member) => [member.name, member]));
  const absent = new Map(
    Object.entries(state.absent ?? {}).filter(([label]) => ![...kept.values()].some((member) => isKnownAs(member, label))),
  );
  const names = [...new Set([...listings.keys(), ...polls.keys(), ...kept.keys(), ...absent.keys()])];
  names.sort((a, b) => a.localeCompare(b, "en", { numeric: true }));
  return names.map((name) => {
    const before = kept.get(name);
    const status = polls.get(name)?.status ?? null;
    const lostAt = before?.status ? time : (before?.lostAt ?? null);
    // After a gap in polling, the member may have left or returned at any time.
    const recent = before && now - before.polledAt <= MAX_POLL_GAP_MS ? before : undefined;
    const receivedWal = Number(status?.xlog?.received_location) > Number(recent?.status?.xlog?.received_location);
    return {
      name,
      listing: listings.get(name) ?? before?.listing ?? null,
      listed: state.store.reachable && listings.has(name),
      status,
      error: polls.get(name)?.error ?? absent.get(name) ?? null,
      // A member that is known only as absent disappears as soon as the agent no longer reports it.
      knownAt: listings.has(name) || polls.has(name) ? now : (before?.knownAt ?? 0),
      polledAt: now,
      lostAt: status || !recent ? null : lostAt,
      time,
      silence: status ? null : { since: recent?.silence?.since ?? time, polls: (recent?.silence?.polls ?? 0) + 1 },
      ledAt: leads(status) ? time : (before?.ledAt ?? 0),
      receivedWalAt: receivedWal ? time : (before?.receivedWalAt ?? 0),
    };
  });
}

/**
 * Whether `label` is the slot name or the Raft address of a member.
 * @param {Member} member
 * @param {string} label
 */
function isKnownAs({ name, listing }, label) {
  return label === name.toLowerCase().replace(/[-.]/g, "_") || label.replace(/^\[|\]?:\d+$/g, "") === listing?.host;
}

/**
 * Whether a server works as a primary or as a standby leader.
 * @param {Status | null} status
 */
export function leads(status) {
  const failed = status?.quorate?.health?.status === "failed";
  return status?.state === "running" && !failed && ["primary", "master", "standby_leader"].includes(status.role ?? "");
}

/** @param {Member} member */
export function holdsLock(member) {
  return member.listed && (member.listing?.role === "leader" || member.listing?.role === "standby_leader");
}

/** @param {Member} member */
export function runsAsPrimary(member) {
  return member.status?.state === "running" && (member.status.role === "primary" || member.status.role === "master");
}

/**
 * The holder of the leader lock or, if none is known, a member that says it leads.
 * @param {Member[]} members
 */
export function leaderOf(members) {
  return members.find(holdsLock) ?? members.find((member) => runsAsPrimary(member) || member.status?.role === "standby_leader");
}

/**
 * The WAL bytes that a replica has yet to replay, or null if unknown.
 * @param {Member} member
 * @param {Member | undefined} leader
 */
export function lagOf(member, leader) {
  const replayed = member.status?.xlog?.replayed_location;
  if (member === leader || !replayed) return null;
  const end = leader?.status?.xlog?.location ?? leader?.status?.xlog?.received_location;
  // The members are polled at slightly different moments, so a replica can seem to be ahead.
  if (end) return Math.max(end - replayed, 0);
  const published = member.listing?.replay_lag;
  return member.listed && typeof published === "number" ? published : null;
}

/** @param {Member[]} members */
export function renderTopology(members) {
  if (members.length === 0) return note("No members are known.");
  const leader = leaderOf(members);
  const rows = tree(members, leader).map(({ member, depth }) => row(member, depth, leader));
  return table(["Member", "Role", "Site", "State", "Timeline", "Lag", "Tags"], rows);
}

/**
 * The members in depth-first order, each below the server that it streams from.
 * @param {Member[]} members
 * @param {Member | undefined} leader
 */
function tree(members, leader) {
  /** @type {(sender: Member, receiver: Member) => boolean} */
  const sendsTo = (sender, receiver) =>
    receiver.status?.replication_state === "streaming" &&
    Array.isArray(sender.status?.replication) &&
    sender.status.replication.some((connection) => connection?.application_name === receiver.name);
  /** @type {Map<Member, number>} */
  const depths = new Map();
  /** @type {(member: Member, depth: number) => void} */
  const visit = (member, depth) => {
    if (depths.has(member)) return;
    depths.set(member, depth);
    for (const receiver of members.filter((other) => sendsTo(member, other))) visit(receiver, depth + 1);
  };
  const roots = members.filter((member) => !members.some((other) => sendsTo(other, member)));
  // The last group catches members that stream from each other in a cycle.
  for (const member of [...(leader ? [leader] : []), ...roots, ...members]) visit(member, 0);
  return [...depths].map(([member, depth]) => ({ member, depth }));
}

/**
 * @param {Member} member
 * @param {number} depth
 * @param {Member | undefined} leader
 */
function row(member, depth, leader) {
  const { name, listing, status } = member;
  const known = status ?? listing;
  const lag = lagOf(member, leader);
  const address = listing?.host && element("small", "", `${listing.host}:${listing.port}`);
  const tags = Object.entries(known?.tags ?? {}).map(([key, value]) =>
    element("span", "tag", `${key}: ${typeof value === "string" ? value : JSON.stringify(value)}`),
  );
  const node = element(
    "tr",
    status ? "" : "unreachable",
    element("td", `name depth-${Math.min(depth, 3)}`, element("div", "", element("strong", "", name), address)),
    element("td", "role", badge(...role(member))),
    labelled("Site", known?.site),
    element("td", "state", ...condition(member)),
    labelled("Timeline", known?.timeline),
    labelled("Lag", lag === null ? null : bytes(lag)),
    element("td", "tags", ...tags),
  );
  node.dataset.member = name;
  return node;
}

/**
 * A cell that carries its heading, for narrow screens that show no table header.
 * @param {string} label
 * @param {string | number | null | undefined} value
 */
function labelled(label, value) {
  const missing = value === null || value === undefined;
  const node = element("td", `${label.toLowerCase()} ${missing ? "missing" : ""}`, missing ? "–" : String(value));
  node.dataset.label = label;
  return node;
}

/**
 * @param {Member} member
 * @returns {[Tone, string]}
 */
function role(member) {
  if (runsAsPrimary(member) && !holdsLock(member)) return member.listed ? ["critical", "Primary without lock"] : ["warning", "Primary"];
  if (member.listed) return ROLES[member.listing?.role ?? ""] ?? ["neutral", "Replica"];
  return ["neutral", capitalize(String(member.status?.role ?? "unknown").replaceAll("_", " "))];
}

/** @param {Member} member */
function condition({ status, listing, error, lostAt }) {
  if (!status) {
    const since = lostAt === null ? "" : ` since ${clock(lostAt)}`;
    const detail = element("small", "", listing?.state ? `Last known: ${listing.role.replaceAll("_", " ")}, ${listing.state}` : error);
    detail.title = error ?? "";
    return [indicator("critical", `Unreachable${since}`), detail];
  }
  const state = String(status.replication_state ?? status.state ?? "unknown");
  const health = status.quorate?.health?.status ?? "healthy";
  const remarks = [
    health !== "healthy" && `health: ${health}`,
    status.xlog?.paused && "replay paused",
    status.pending_restart && "restart pending",
  ].filter(Boolean);
  const expected = state === "streaming" || (state === "running" && status.role !== "replica");
  const text = state === "running" && !expected ? "Not streaming" : capitalize(state);
  const tone = health === "failed" ? "critical" : expected && remarks.length === 0 ? "ok" : "warning";
  return [indicator(tone, text), remarks.length > 0 && element("small", "", capitalize(remarks.join(", ")))];
}
