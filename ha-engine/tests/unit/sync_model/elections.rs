//! Elections and promotions in the model, using the real rules.

use super::*;

impl World {
    fn view(&self) -> ClusterView {
        ClusterView {
            sync: SyncState { revision: Some(Revision::from(self.revision)), record: self.sync.clone(), damaged: false },
            ..ClusterView::default()
        }
    }

    /// Whether `candidate` wins its election when it can reach the nodes in `reached`.
    pub(super) fn wins(&self, candidate: usize, reached: &[usize]) -> bool {
        let history = dcs_core::model::History { revision: Revision::from(1_u64), lines: self.history.clone(), raw: Default::default() };
        let view = ClusterView { history: self.rules.lineage.then_some(history), ..self.view() };
        let report = |at: &usize| {
            let node = &self.nodes[*at];
            let (position, timeline) = (Lsn(length(&node.log)), Some(Timeline(if self.rules.lineage { node.timeline } else { 1 })));
            let status = PeerStatus {
                in_recovery: true,
                position,
                timeline,
                tags: Default::default(),
                watchdog_failed: false,
                scope: None,
                system_id: None,
            };
            PeerReport::new(node.name.clone(), PeerAnswer::Status(status), None)
        };
        let mut election = Election::new(&view, &self.cfg, "model");
        election.is_recent = false;
        election.add(&reached.iter().map(report).collect::<Vec<_>>());
        // In the model a log can be empty, whereas a real position of zero means that the position is unknown.
        election.elect(&facts::Node { objections: Vec::new(), ..election.node(&report(&candidate)) }) == Verdict::Take
    }

    /// Runs the election for `candidate`, and promotes it if it wins. With `may_fail`, it may crash at any step.
    pub(super) fn race(&mut self, candidate: usize, may_fail: bool) -> Result<(), Violation> {
        if self.primary.is_some() || !self.nodes[candidate].up {
            return Ok(());
        }
        let all: Vec<usize> = (0..self.nodes.len()).filter(|at| *at != candidate && self.nodes[*at].up).collect();
        let reached: Vec<usize> = all.into_iter().filter(|_| !may_fail || self.rng.u8(0..8) < self.reach_eighths).collect();
        let elected_by = self.revision;
        if !self.wins(candidate, &reached) {
            return Ok(());
        }
        // A delayed write of the former leader may arrive while the winner takes the lock.
        if self.rng.bool() {
            self.deliver_late_write();
        }
        // Another node may also have won first, led for a while and failed.
        if may_fail && self.chance(8) {
            self.let_another_node_lead(candidate)?;
        }
        if !self.nodes[candidate].up {
            return Ok(());
        }
        if self.rules.bound_verdict && self.revision != elected_by {
            return Ok(());
        }
        let dies = |world: &mut Self| may_fail && world.chance(16);
        if dies(self) {
            self.nodes[candidate].up = false;
            return Ok(());
        }
        let name = self.nodes[candidate].name.clone();
        let prepared = prepare(&name, &self.sync, self.cfg.synchronous_mode, self.cfg.synchronous_mode_strict);
        // Mode `on` is never safe without this write, so it always makes it.
        let writes = self.rules.key_before_promotion || self.cfg.synchronous_mode == SyncMode::On;
        if writes {
            self.put(prepared.record, self.revision);
        }
        if dies(self) {
            self.nodes[candidate].up = false;
            return Ok(());
        }
        self.promote(candidate, &prepared.names)
    }

    /// Makes another node take the lock, commit, and crash.
    fn let_another_node_lead(&mut self, candidate: usize) -> Result<(), Violation> {
        let others: Vec<usize> = (0..self.nodes.len()).filter(|at| *at != candidate && self.nodes[*at].up).collect();
        if others.is_empty() {
            return Ok(());
        }
        let other = others[self.rng.usize(0..others.len())];
        self.race(other, true)?;
        for _ in 0..self.rng.usize(0..8) {
            let at = self.rng.usize(0..self.nodes.len());
            match self.rng.u8(0..4) {
                // A candidate does not stream from another node during its election.
                0 if at != candidate => self.connect(at),
                1 => self.receive(at, 3),
                2 => self.report_position(at),
                _ => drop(self.run_step()),
            }
            self.apply_names();
            self.write();
        }
        self.lose_primary(true);
        Ok(())
    }

    pub(super) fn promote(&mut self, at: usize, text: &str) -> Result<(), Violation> {
        let number = self.number();
        let newest = self.nodes.iter().map(|node| node.timeline).max().unwrap_or(1);
        let node = &mut self.nodes[at];
        if let Some(missing) = self.acknowledged.iter().find(|commit| node.log.binary_search(commit).is_err()) {
            return Err(Violation::Commit { node: node.name.clone(), commit: *missing, sync: self.sync.clone() });
        }
        let switch =
            HistoryLine { timeline: node.timeline, lsn: Lsn(length(&node.log)), reason: String::new(), timestamp: None, new_leader: None };
        // A node that has never seen a timeline may reuse its ID, which the store prevents once it shows that timeline. The model always
        // takes the next unused ID.
        while node.history.last().map_or(1, |line| line.timeline + 1) < newest {
            let timeline = node.history.last().map_or(1, |line| line.timeline + 1);
            node.history.push(HistoryLine { timeline, ..switch.clone() });
        }
        node.history.push(HistoryLine { timeline: newest, ..switch });
        node.timeline = newest + 1;
        let acknowledged_len = node.log.len();
        node.log.push(number);
        let names = StandbyNames::parse(text).expect("the rules write a valid setting");
        self.primary = Some(Primary {
            at,
            text: text.to_owned(),
            in_force: names.clone(),
            names,
            confirmed: false,
            acknowledged_len,
            since: self.events,
            proof: Proof::default(),
        });
        self.acknowledge_commits();
        Ok(())
    }
}
