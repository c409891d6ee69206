// Evaluated in the status page. Gives its modules sequences that are slow or hard to cause on a real cluster, and lists the wrong results.
(async () => {
  const [api, panels, timeline, topology] = await Promise.all(
    ["api", "panels", "timeline", "topology"].map((name) => import(`./ui/${name}.js`)),
  );
  const faults = [];
  const expect = (name, text, pattern) => pattern.test(text) || faults.push(`${name}: ${text}`);
  const ms = (second) => Date.UTC(2030, 0, 1, 0, 0, second);
  const at = (second) => new Date(ms(second)).toISOString();
  const entry = (second, rule, facts = {}, what = "") => ({ time: at(second), last_time: at(second), rule, what, facts });
  const free = (second, facts) => entry(second, "lock.free", { former_leader: "a", its_state: "running", ...facts });
  const timings = { ttl: 20_000, hang: 10_000 };
  const request = { request: "switchover" };

  // The lock of `a` is free at second 100, and `b` is promoted at 101.
  const outage = (name, pattern, { a = [], facts, sightings = [], known = timings } = {}) => {
    const b = [free(100, facts), entry(100, "race.won"), entry(101, "task.ended", { code: "promoted" })];
    const changes = timeline.leaderChanges(new Map(Object.entries({ a, b })), [], sightings, known);
    expect(name, timeline.renderTimeline(changes).querySelector("li").textContent, pattern);
  };
  const seen = (time, next) => ({ sightings: [{ member: "a", time: ms(time), next: ms(next) }] });
  outage("killed", /Total up to about 21.0 s.*estimated/);
  outage("killed, page open", /Total up to about 19.0 s.*last saw/, seen(82, 84));
  outage("killed, tab hidden", /Total up to about 21.0 s.*estimated/, seen(70, 200));
  outage("killed long after its API failed", /Total up to about 21.0 s/, seen(2, 4));
  outage("killed, ttl unknown", /At least 1.0 s/, { known: null });
  outage("killed, then a manual failover", /Total up to about 21.0 s/, { facts: { request: "manual failover" } });
  outage("frozen, resumed late", /Total up to about 21.0 s/, { a: [entry(103, "demote.lease_ended")] });
  outage("frozen, resumed early", /Total up to about 21.0 s/, { a: [entry(99, "demote.lease_ended")] });
  outage("agent stopped, page open", /Total up to about 2.0 s/, seen(99, 101));
  outage("agent stopped", /At least 1.0 s/, { facts: { its_state: "stopped" } });
  outage("store lost", /Total 11.0 s/, { a: [entry(90, "demote.store_lost")] });
  outage("crashed", /Total at least 2.0 s/, { a: [entry(99, "demote.crashed")] });
  const recovered = [entry(5, "start.primary"), entry(6, "task.ended", {}, "starting primary after failure: PostgreSQL runs")];
  outage("slow recovery", /Total at least 61.0 s/, { a: [...recovered, entry(40, "start.primary"), entry(99, "demote.too_slow")] });
  outage("hung", /Total at least 12.0 s/, { a: [entry(99, "effect", { health: "failed" }), entry(99, "demote.too_slow")] });
  outage("switchover", /Total 3.0 s$/, { a: [...recovered, entry(98, "request.accepted", request)], facts: request });
  outage("switchover, journal lost", /At least 1.0 s/, { facts: request });

  // One poll every two seconds. A member is `null` if it does not respond, and `undefined` if its key has expired.
  const primary = { state: "running", role: "primary" };
  const replica = { state: "running", role: "replica" };
  const streaming = { ...replica, replication_state: "streaming" };
  const forecast = { successor: "b", candidates: ["b", "c"], summary: "If a failed now, b or c would take over within 20 s." };
  const summary = (name, pattern, polls, { journals = {}, pause = false, stale = false, reachable = true, failover = forecast } = {}) => {
    let members = [];
    let state;
    for (const [index, { lock, operation = null, ...statuses }] of polls.entries()) {
      const listed = Object.entries(statuses).filter(([, status]) => status !== undefined);
      state = {
        name: "c",
        time: at(2 * index),
        store: { reachable, last_seen: 1 },
        operation,
        cluster: { pause, members: listed.map(([name]) => ({ name, role: name === lock ? "leader" : "replica", state: "running" })) },
        members: Object.fromEntries(listed.map(([name, status]) => [name, { status, error: null }])),
      };
      members = topology.updateMembers(members, state);
    }
    const data = { leader: "a", failover };
    const evidence = { stale, timings, forecast: data, journals: new Map(Object.entries(journals)) };
    expect(name, panels.renderSummary(state, { data }, members, evidence).at(-1).textContent, pattern);
  };
  const well = { lock: "a", a: primary, b: streaming, c: streaming };
  const silent = { ...well, a: null };
  const dead = { ...silent, b: replica, c: replica };
  const expired = { ...dead, lock: null, a: undefined };
  const server = (state) => ({ ...dead, a: { ...primary, state } });
  const released = { ...server("stopped"), lock: null };
  const times = (count, poll) => Array(count).fill(poll);
  const writing = [1, 2, 3, 4, 5].map((received_location) => ({ ...silent, b: { ...streaming, xlog: { received_location } } }));
  const unconfirmed = /^Primary not responding/;
  summary("healthy", /^If the primary failed nowb takes over/, [well]);
  summary("killed", /^Failover in progressa is down.*about 16\ss.*b or c/, [well, dead, dead]);
  summary("opened after the kill", /^Failover in progress.*at most 18\ss/, [dead, dead]);
  summary("frozen", /^Failover in progress/, [well, ...times(4, silent)]);
  summary("hung", /^Failover in progress/, [well, { ...well, a: { ...primary, quorate: { health: { status: "failed" } } } }]);
  summary("lock expired", /^Failover in progressa is down.*b or c/, [well, dead, expired]);
  summary("opened in the election", /^Failover in progressa is down/, [expired], { journals: { b: [free(0)] } });
  summary("promotion", /^Failover in progress.*b is being promoted/, [well, dead, { ...expired, lock: "b" }]);
  summary("promoted", /^If the primary failed now/, [well, dead, { ...expired, lock: "b", b: primary }]);
  summary("no winner", /^No leader.*quoratectl why/, [well, ...times(20, expired)], { journals: { b: [free(2)] } });
  summary("no successor", /^Primary down.*No member/, [well, dead, dead], { failover: { successor: null, summary: "" } });
  summary("one slow poll", unconfirmed, [well, silent]);
  summary("separate slow polls", unconfirmed, [well, silent, well, silent, well, silent]);
  summary("one slow poll in a restart", unconfirmed, [well, server("restarting"), dead]);
  summary("API blocked, WAL arrives", unconfirmed, [well, ...writing]);
  summary("API blocked, lock renewed", unconfirmed, [well, ...times(20, silent)]);
  summary("serving agent isolated", unconfirmed, [well, ...times(5, { ...silent, b: null })]);
  summary("serving agent down", /^Primary state unknown/, [well, dead, dead], { stale: true });
  summary("store down", /^Primary state unknown/, [dead, dead], { reachable: false });
  summary("maintenance", /^Maintenance mode/, [well, dead, dead, expired], { pause: true });
  summary("restart", /^Restart in progress/, [well, server("restarting")]);
  summary("local recovery", /^Primary not serving/, [well, server("starting")]);
  summary("switchover, shutdown", /^Switchover in/, [well, server("stopping")], {
    journals: { a: [entry(1, "request.accepted", request)] },
  });
  summary("switchover, election", /^Switchover in/, [well, released], { journals: { b: [free(1, request)] } });
  summary("switchover, journals not yet read", /^Leader change in/, [well, released], { journals: { b: [free(-60)] } });
  summary("opened before the expiry", /^Failover in progressa is down/, [dead, expired]);
  summary("opened in a restart, after an old failover", /^Restart in progress/, [server("restarting")], {
    journals: { b: [free(-60, { former_leader: "c" }), entry(-59, "lock.held", { lock: "a" })] },
  });
  summary("bootstrap", /^No leader/, [expired]);
  const during = (phase, poll) => ({ ...poll, operation: { phase, summary: "upgrade to PostgreSQL 18" } });
  for (const phase of ["stopping", "converting", "installing", "committed", "starting"]) {
    summary(`upgrade, ${phase}`, /^Planned operation in progress.*Upgrade to/, [well, during(phase, server("stopped"))]);
  }
  summary("upgrade, store down", /^Primary state unknown/, [during("converting", server("stopped"))], { reachable: false });
  summary("killed in a rehearsal", /^Failover in progress/, [well, ...times(2, during("preparing", dead))]);

  for (const [config, pattern] of [
    [{}, /^30000,15000$/],
    [{ ttl: 5 }, /^20000,10000$/],
    [{ ttl: "5", quorate: { low_ttl: "on", hang_timeout: "1min" } }, /^5000,60000$/],
  ]) {
    expect(JSON.stringify(config), Object.values(api.timingsOf?.(config) ?? {}).join(), pattern);
  }

  const names = (polls) => {
    const update = (members, [listed, absent]) =>
      topology.updateMembers(members, {
        time: at(0),
        store: { reachable: true },
        cluster: { members: listed.map((name) => ({ name, role: "replica", state: "running", host: `${name}.example` })) },
        members: {},
        absent: Object.fromEntries(absent.map((label) => [label, "gone"])),
      });
    return polls.reduce(update, []).map(({ name }) => name).join();
  };
  expect("opened after a host died", names([[["a"], ["pg_b"]]]), /^a,pg_b$/);
  expect("open while it died", names([[["a", "pg-b"], []], [["a"], ["pg_b"]], [["a"], ["pg-b.example:2222"]]]), /^a,pg-b$/);
  expect("it has returned", names([[["a"], ["pg_b"]], [["a", "pg-b"], []]]), /^a,pg-b$/);
  return faults;
})();
