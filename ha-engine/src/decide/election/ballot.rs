//! Counts an election: compares a candidate with the answers of the other members.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use dcs_core::model::MemberName;

use super::position::{Lineage, Position};
use crate::decide::journal::Rule;
use crate::decide::sync::electorate::Electorate;
use crate::types::severity::Severity;

/// The candidate and the inputs of the election.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ballot<'a> {
    /// The candidate's name.
    pub(crate) me: &'a MemberName,
    /// Its WAL position.
    pub(crate) mine: Position,
    /// Its priority; it breaks ties.
    pub(crate) priority: i64,
    /// How much each node is preferred for its site; 0 if absent. It breaks ties before the priority does.
    pub(crate) site_ranks: &'a BTreeMap<MemberName, u8>,
    /// Makes positions on different timelines comparable.
    pub(crate) lineage: &'a Lineage,
    /// The former leader, whose priority is ignored.
    pub(crate) former_leader: Option<&'a MemberName>,
    /// The nodes that `/sync` allows to win. `None`: any node.
    pub(crate) electorate: Option<&'a Electorate>,
}

/// A usable answer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Said {
    /// The member is a primary.
    Primary,
    /// The member is an eligible standby.
    Standby {
        /// Its WAL position.
        position: Position,
        /// Its priority.
        priority: i64,
    },
}

/// The result of an election.
#[derive(Clone, Debug)]
pub(crate) struct Judgement {
    /// Why the node may not lead. `None` if it may.
    pub(crate) refusal: Option<(Rule, String)>,
    /// Log lines.
    pub(crate) lines: Vec<(Severity, String)>,
}

/// Decides whether the candidate may lead.
pub(crate) fn judge(ballot: &Ballot<'_>, answers: &[(&MemberName, Said)]) -> Judgement {
    let mut lines = Vec::new();
    let mut say = |severity, line: String| lines.push((severity, line));
    let voting = ballot.electorate.filter(|electorate| electorate.counts_votes());
    let is_voter = |name: &MemberName| voting.is_some_and(|electorate| electorate.includes(name));
    // A non-voter needs one more vote.
    let mut votes = if is_voter(ballot.me) { 0 } else { -1 };
    // The first refusal of the most significant kind is reported.
    let mut refusals: Vec<(Rule, String)> = Vec::new();
    for (name, said) in answers {
        let Said::Standby { position, priority } = said else {
            say(Severity::Warning, format!("Primary ({name}) is still alive"));
            refusals.push((Rule::RacePrimaryAlive, format!("{name} answers that it is a primary")));
            continue;
        };
        let order = ballot.lineage.compare(*position, ballot.mine);
        if order == Ordering::Greater {
            if ballot.electorate.is_some_and(|electorate| electorate.is_led_by(name)) {
                say(Severity::Info, "Ignoring the former leader being ahead of us".to_owned());
            } else {
                say(Severity::Info, format!("Wal position of {name} is ahead of my wal position"));
                refusals.push((Rule::RaceBehind, format!("{name} has more WAL")));
            }
            continue;
        }
        let rank = |name: &MemberName| ballot.site_ranks.get(name).copied().unwrap_or_default();
        // A node with priority 0 only votes.
        let by_site = if *priority > 0 { rank(name).cmp(&rank(ballot.me)) } else { Ordering::Less };
        if order == Ordering::Equal && by_site.is_gt() && ballot.former_leader != Some(*name) && (voting.is_none() || is_voter(name)) {
            let reason = format!("{name} has as much WAL and is in the preferred site");
            say(Severity::Info, reason.clone());
            refusals.push((Rule::RacePriority, reason));
        }
        if order == Ordering::Equal && by_site.is_eq() && *priority > ballot.priority {
            let mine = ballot.priority;
            if ballot.former_leader.is_some_and(|leader| leader == *name) {
                say(
                    Severity::Info,
                    format!("Ignoring former leader {name} having priority {priority} higher than this nodes {mine} priority"),
                );
            } else if voting.is_none() || is_voter(name) {
                say(
                    Severity::Info,
                    format!("{name} has equally tolerable WAL position and priority {priority}, while this node has priority {mine}"),
                );
                refusals
                    .push((Rule::RacePriority, format!("{name} has as much WAL and priority {priority}, this node has priority {mine}")));
            }
        }
        if is_voter(name) {
            say(Severity::Info, format!("Got quorum vote from {name}"));
            votes += 1;
        }
    }
    // Patroni writes the key after a promotion: on an older timeline the leader that it names may lack what a successor has acknowledged.
    let still_leads = |electorate: &Electorate| electorate.is_led_by(ballot.me) && !ballot.lineage.is_old(ballot.mine.timeline);
    if let Some(electorate) = voting.filter(|electorate| votes < electorate.quorum() && !still_leads(electorate)) {
        let needed = electorate.quorum();
        refusals.push((Rule::RaceNoQuorum, format!("it has {votes} of the {needed} required quorum votes")));
    }
    let told = |rule: Rule| refusals.iter().find(|(given, _)| *given == rule).cloned();
    let refusal = [Rule::RacePrimaryAlive, Rule::RaceBehind, Rule::RacePriority, Rule::RaceNoQuorum].into_iter().find_map(told);
    Judgement { refusal, lines }
}
