// The status page: polls the serving agent, remembers what an outage would erase, and renders the panels.

/** @import { Check, Config, Events, HistoryLine, JournalEntry, State } from "./api.js" */
/** @import { Child } from "./dom.js" */
import { Feed, timingsOf } from "./api.js";
import { badge, clock, find, note, show } from "./dom.js";
import { renderBackups, renderBanners, renderFindings, renderRaft, renderSummary, verdict } from "./panels.js";
import { HISTORY_MS, renderPlot } from "./plot.js";
import { leaderChanges, renderTimeline } from "./timeline.js";
import { lagOf, leaderOf, leads, renderTopology, updateMembers } from "./topology.js";

const TICK_MS = 500;
const MAX_JOURNAL_ENTRIES = 1024;
const MAX_SIGHTINGS = 100;

/** @type {Feed<State>} */
const state = new Feed("ui/state", 1_500, "store");
/** @type {Feed<Check>} */
const check = new Feed("check", 10_000, "findings");
/** @type {Feed<Events>} */
const events = new Feed("ui/events", 10_000, "journals");
/** @type {Feed<Config>} */
const config = new Feed("config", 60_000);

/** @type {import("./topology.js").Member[]} */
let members = [];
/** @type {import("./plot.js").Sample[]} */
let samples = [];
/** @type {import("./timeline.js").Sighting[]} */
let sightings = [];
/** @type {import("./timeline.js").Change[]} */
let changes = [];
/** @type {Map<string, JournalEntry[]>} */
const journals = new Map();
/** @type {HistoryLine[]} */
let history = [];
/** @type {import("./api.js").Timings | null} */
let timings = null;
/** @type {Check | null} The last check that found a leader. Without one, a check names no successor. */
let forecast = null;

/** @param {State} response */
function onState(response) {
  const before = fingerprint();
  const leaders = members.filter(({ status }) => leads(status));
  members = updateMembers(members, response);
  if (before !== "" && before !== fingerprint()) {
    check.hurry();
    events.hurry();
  }
  recordLag();
  recordSightings(leaders);
}

/** @param {Check} response */
function onCheck(response) {
  if (response.leader !== null) forecast = response;
}

/** @param {Config} response */
function onConfig(response) {
  timings = timingsOf(response);
  explainChanges();
}

function hasPrimary() {
  return members.some(({ status }) => leads(status));
}

function explainChanges() {
  changes = leaderChanges(journals, history, sightings, timings);
}

/** Differs when the findings or the timeline have probably changed. */
function fingerprint() {
  return members.map(({ name, listed, listing, status }) => [name, listed, listing?.role, status?.state]).join();
}

function recordLag() {
  const leader = leaderOf(members);
  const lags = new Map();
  for (const member of members) {
    const lag = lagOf(member, leader);
    if (lag !== null) lags.set(member.name, lag);
  }
  const time = Date.now();
  samples = [...samples.filter((sample) => time - sample.time < HISTORY_MS), { time, leader: leader?.name, lags }];
}

/**
 * A leader that dies leaves no journal entry, so these observations date the start of its failover best.
 * @param {import("./topology.js").Member[]} leaders Those of the previous poll.
 */
function recordSightings(leaders) {
  for (const { name, status, ledAt, time } of members) {
    if (leads(status) || !leaders.some((leader) => leader.name === name)) continue;
    sightings = [...sightings, { member: name, time: ledAt, next: time }].slice(-MAX_SIGHTINGS);
    explainChanges();
  }
}

/**
 * Keeps the entries that a member has since lost, or cannot report now.
 * @param {Events} response
 */
function onEvents(response) {
  for (const [name, entries] of Object.entries(response.journals)) {
    const oldest = Date.parse(entries[0]?.time ?? "");
    const lost = (journals.get(name) ?? []).filter(({ time }) => Number.isNaN(oldest) || Date.parse(time) < oldest);
    journals.set(name, [...lost, ...entries].slice(-MAX_JOURNAL_ENTRIES));
  }
  history = response.history?.filter(Array.isArray) ?? history;
  explainChanges();
}

function render() {
  const [tone, status] = verdict(state, check, members);
  document.title = state.data ? `${state.data.scope}: ${status} · Quorate` : "Quorate";
  show("#verdict", badge(tone, status));
  show("#banners", ...renderBanners(state, members));
  if (state.data) {
    show("#scope", state.data.scope);
    show("#source", `Served by ${state.data.name} · updated ${clock(state.receivedAt)}`);
    show("#summary", ...renderSummary(state.data, check, members, { stale: state.stale, timings, forecast, journals }));
  }
  find("#summary").classList.toggle("stale", state.stale);
  find("#backups").hidden = !state.data?.backups?.catalogue;
  find("#raft").hidden = !state.data?.raft;
  const names = members.map(({ name }) => name);
  panel("#topology", state, () => [renderTopology(members)]);
  panel("#lag", state, () => renderPlot(samples, names, find("#lag .content").clientWidth));
  panel("#backups", state, ({ backups }) => (backups?.catalogue ? renderBackups(backups.catalogue) : []));
  panel("#raft", state, ({ raft }) => (raft ? renderRaft(raft) : []));
  panel("#findings", check, (result) => [renderFindings(result)]);
  panel("#timeline", events, () => [renderTimeline(changes)]);
}

/**
 * Fills a panel from a feed, and marks it if the feed is stale.
 * @template T
 * @param {string} selector
 * @param {Feed<T>} feed
 * @param {(data: T) => Child[]} content
 */
function panel(selector, feed, content) {
  // Every feed comes from the same agent, and the state is polled most often.
  const stale = feed.data !== null && (feed.stale || state.stale);
  find(selector).classList.toggle("stale", stale);
  show(`${selector} .age`, stale && badge("warning", `Stale: as of ${clock(feed.receivedAt)}`));
  show(`${selector} .content`, ...(feed.data ? content(feed.data) : [note(feed.error ? `Not available: ${feed.error}.` : "Loading…")]));
}

/**
 * @template T
 * @param {Feed<T>} feed
 * @param {(data: T) => void} [receive]
 */
async function refresh(feed, receive) {
  const response = await feed.poll();
  if (response === null) return;
  receive?.(response);
  render();
}

let renderedHealth = "";

function tick() {
  if (document.hidden) return;
  void refresh(state, onState);
  void refresh(check, onCheck);
  if (!timings && config.error) config.hurry();
  // This request can read the store, so it is not repeated during an outage.
  if (state.data?.store.reachable && (!timings || hasPrimary())) void refresh(config, onConfig);
  void refresh(events, onEvents);
  // A feed can fail or become stale without a response.
  const health = [state, check, events].map(({ stale, error }) => [stale, error]).join();
  if (health !== renderedHealth) render();
  renderedHealth = health;
}

setInterval(tick, TICK_MS);
document.addEventListener("visibilitychange", tick);
window.addEventListener("resize", render);
tick();
