//! Tests for invalid messages from untrusted peers.

use proptest::collection::vec;
use proptest::prelude::*;
use protobuf::ProtobufEnum as _;

use super::*;
use crate::storage::Remembered;

/// Mostly small numbers, which sometimes form a valid message, and a few impossibly large ones.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![20 => 0..7_u64, 1 => any::<u64>(), 1 => Just(u64::MAX), 1 => Just(u64::MAX - 1)]
}

fn entry() -> impl Strategy<Value = LogEntry> {
    (number(), number(), 0..4_u8, vec(any::<u8>(), 0..6)).prop_map(|(index, term, kind, data)| LogEntry {
        index,
        term,
        kind,
        data,
        context: Vec::new(),
    })
}

/// Mostly consecutive entries as a correct leader sends them, and sometimes arbitrary ones.
fn entries() -> impl Strategy<Value = Vec<LogEntry>> {
    let in_order = (0..6_u64, 1..4_u64, vec(vec(any::<u8>(), 0..3), 0..4)).prop_map(|(before, term, data)| {
        let entry = |(index, data)| LogEntry { index, term, kind: 0, data, context: Vec::new() };
        (before + 1..).zip(data).map(entry).collect::<Vec<_>>()
    });
    prop_oneof![3 => in_order, 1 => vec(entry(), 0..4)]
}

fn snapshot() -> impl Strategy<Value = SnapshotData> {
    let ids = || vec(0..5_u64, 0..4);
    let configuration =
        (ids(), ids(), ids(), ids(), any::<bool>()).prop_map(|(voters, learners, voters_outgoing, learners_next, auto_leave)| {
            Configuration { voters, learners, voters_outgoing, learners_next, auto_leave }
        });
    let usual = Just(Configuration { voters: vec![1, 2, 3], ..Configuration::default() });
    (number(), number(), prop_oneof![usual, configuration]).prop_map(|(index, term, configuration)| SnapshotData {
        index,
        term,
        configuration,
        state: Vec::new(),
    })
}

fn message() -> impl Strategy<Value = RaftMessage> {
    let numbers = (number(), number(), number(), number(), number(), number(), number());
    let rest = (any::<bool>(), vec(any::<u8>(), 0..3), prop_oneof![9 => Just(0), 1 => any::<i64>()]);
    (0..21_u8, 2..5_u64, numbers, entries(), prop::option::of(snapshot()), rest).prop_map(
        |(kind, from, (term, log_term, index, commit, commit_term, request_snapshot, reject_hint), entries, snapshot, rest)| RaftMessage {
            kind,
            to: 1,
            from,
            term,
            log_term,
            index,
            entries,
            commit,
            commit_term,
            snapshot,
            request_snapshot,
            reject: rest.0,
            reject_hint,
            context: rest.1,
            priority: rest.2,
        },
    )
}

/// An input to the node under test.
#[derive(Clone, Debug)]
enum Step {
    Receives(Box<RaftMessage>),
    Ticks(u8),
    IsElected,
    Proposes,
    Reads,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => message().prop_map(|message| Step::Receives(Box::new(message))),
        1 => (1..30_u8).prop_map(Step::Ticks),
        1 => Just(Step::IsElected),
        1 => Just(Step::Proposes),
        1 => Just(Step::Reads),
    ]
}

/// Processes all pending work. An error stops the node cleanly, as it does in `replica`.
fn settle(node: &mut Node) -> Result<(), NodeError> {
    while let Some(mut work) = node.work() {
        let snapshot = work.snapshot.take();
        let written = node.written(work);
        if let Some(snapshot) = snapshot {
            node.applied(snapshot.index);
        }
        for entry in written.committed {
            if let Some(change) = &entry.change {
                node.apply_change(change)?;
            }
            node.applied(entry.index);
        }
    }
    Ok(())
}

/// Starts an election and delivers the pre-vote and the vote of node 2, which make a majority.
fn elect(node: &mut Node) -> Result<(), NodeError> {
    node.campaign();
    for kind in [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse] {
        settle(node)?;
        let ahead = u64::from(kind == MessageType::MsgRequestPreVoteResponse);
        let term = node.term().saturating_add(ahead);
        node.step(RaftMessage { kind: u8::try_from(kind.value()).unwrap(), to: 1, from: 2, term, ..RaftMessage::default() });
    }
    Ok(())
}

proptest! {
    #[test]
    fn arbitrary_messages_never_panic_the_node(steps in vec(step(), 1..40)) {
        let configuration = Configuration { voters: vec![1, 2, 3], ..Configuration::default() };
        let entry = |index| LogEntry { index, term: 1, ..LogEntry::default() };
        let hard_state = HardState { term: 1, vote: 0, commit: 2 };
        let remembered = Remembered { hard_state, entries: (1..4).map(entry).collect(), ..Remembered::of_new(NodeId(1)) };
        let mut node = Node::new(&remembered, &configuration, ElectionTiming { election_ticks: 10, seed: 7 }).unwrap();
        for step in steps {
            let result = match step {
                Step::Receives(message) => { node.step(*message); Ok(()) }
                Step::Ticks(times) => { (0..times).for_each(|_| node.tick()); Ok(()) }
                Step::IsElected => elect(&mut node),
                Step::Proposes => { node.propose(vec![7]); Ok(()) }
                Step::Reads => { node.read_index(vec![8]); Ok(()) }
            };
            if result.and_then(|()| settle(&mut node)).is_err() {
                break;
            }
        }
    }
}

#[test]
fn valid_votes_elect_the_node() {
    let configuration = Configuration { voters: vec![1, 2, 3], ..Configuration::default() };
    let mut node = Node::new(&Remembered::of_new(NodeId(1)), &configuration, ElectionTiming { election_ticks: 10, seed: 7 }).unwrap();
    elect(&mut node).unwrap();
    settle(&mut node).unwrap();
    assert_eq!(node.role(), Role::Leader);
}
