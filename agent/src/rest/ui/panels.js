// The banners, the summary tiles, the findings and the Raft members.

/** @import { Check, Feed, Raft, State } from "./api.js" */
/** @import { Child, Tone } from "./dom.js" */
/** @import { Member } from "./topology.js" */
import { badge, capitalize, clock, element, indicator, note, prose, table } from "./dom.js";
import { holdsLock, leaderOf, runsAsPrimary } from "./topology.js";

const SEVERITIES = ["critical", "warning", "info"];

/**
 * The overall status. What the page sees itself can only make the result of the check worse.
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
  if (checked === "critical" || !leaderResponds || members.filter(runsAsPrimary).length > 1) return ["critical", "Critical"];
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
  const { store, cluster } = state;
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
 */
export function renderSummary({ store }, check, members) {
  const leader = leaderOf(members);
  const responding = members.filter(({ status }) => status).length;
  const lastSeen = store.last_seen ? `Last read ${clock(store.last_seen * 1000)}` : "Never read";
  return [
    tile("leader", "Leader", leader?.name ?? (store.reachable ? "None" : "Unknown"), leader && leaderDetail(leader)),
    tile("members", "Members", `${responding} of ${members.length}`, "Responding"),
    tile("store", "Store", store.reachable ? "Reachable" : "Unreachable", lastSeen),
    successorTile(check, members),
  ];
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
