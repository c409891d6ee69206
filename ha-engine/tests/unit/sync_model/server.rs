//! The model's server: its replication state, and the standbys that its commits wait for.

use super::*;

impl World {
    pub(super) fn walsenders(&self) -> Vec<Walsender> {
        let Some(primary) = &self.primary else { return Vec::new() };
        let mut remaining = primary.in_force.number;
        self.nodes
            .iter()
            .filter(|node| node.up && node.streams)
            .map(|node| {
                let named = primary.in_force.everybody || primary.in_force.names.contains(node.name.as_str());
                let sync = match primary.in_force.kind {
                    _ if !named => SyncWord::Async,
                    Kind::Quorum => SyncWord::Quorum,
                    Kind::Priority if remaining > 0 => {
                        remaining -= 1;
                        SyncWord::Sync
                    }
                    Kind::Priority | Kind::Off => SyncWord::Potential,
                };
                let position = node.reported_position.map(Lsn);
                Walsender { application_name: node.name.to_string(), sync, written: position, flushed: position, replayed: position }
            })
            .collect()
    }

    pub(super) fn sample(&self) -> SyncSample {
        let Some(primary) = &self.primary else { return SyncSample::default() };
        SyncSample {
            names: primary.text.clone(),
            settled: primary.names == primary.in_force || !self.rules.text_in_force,
            flushed: Lsn(length(&self.nodes[primary.at].log)),
            walsenders: self.walsenders(),
            ..SyncSample::default()
        }
    }

    /// Acknowledges commits to clients, in order, as far as the standbys have confirmed them.
    pub(super) fn acknowledge_commits(&mut self) {
        let senders = self.walsenders();
        let Some(primary) = &mut self.primary else { return };
        let log = &self.nodes[primary.at].log;
        while let Some(commit) = log.get(primary.acknowledged_len) {
            let position = Lsn(u64::try_from(primary.acknowledged_len).expect("the length fits in u64") + 1);
            let has = |sender: &&Walsender| sender.flushed.is_some_and(|flushed| flushed >= position);
            let number = primary.in_force.number;
            let enough = match primary.in_force.kind {
                Kind::Off => true,
                Kind::Quorum => senders.iter().filter(|sender| sender.sync == SyncWord::Quorum).filter(has).count() >= number,
                Kind::Priority => senders.iter().filter(|sender| sender.sync == SyncWord::Sync).filter(has).count() >= number,
            };
            if !enough {
                break;
            }
            self.acknowledged.push(*commit);
            primary.acknowledged_len += 1;
        }
    }

    pub(super) fn set_names(&mut self, text: &str) {
        let names = StandbyNames::parse(text).expect("the rules write a valid setting");
        if let Some(primary) = &mut self.primary {
            (primary.text, primary.names) = (text.to_owned(), names);
        }
        // The setting either takes effect in all processes immediately, or is delayed.
        if self.rng.bool() {
            self.apply_names();
        }
    }

    pub(super) fn apply_names(&mut self) {
        if let Some(primary) = &mut self.primary {
            primary.in_force = primary.names.clone();
        }
        self.acknowledge_commits();
    }
}
