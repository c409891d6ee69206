//! Reads a subtree in as few requests as possible.
//!
//! A load reads all previously known nodes in one request, which the server executes atomically. Only new nodes need another request. A
//! node that is deleted during the load counts as absent.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Mutex, PoisonError};

use zookeeper_client as zk;

use crate::error::Failure;

/// The maximum reads per request. Clusters have a few dozen keys; this guards against foreign data under the prefix.
const MAX_READS_PER_REQUEST: usize = 2000;

/// The maximum number of prefixes whose shape is cached. A Citus coordinator reads two.
const MAX_SHAPES: usize = 8;

/// A node as returned by a read.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) path: String,
    pub(crate) data: Vec<u8>,
    pub(crate) stat: zk::Stat,
}

impl Node {
    /// Returns whether the node only serves as a parent: it has children and no data.
    pub(crate) fn is_directory(&self) -> bool {
        self.stat.num_children > 0 && self.data.is_empty()
    }
}

/// For each loaded path, the nodes that the last load found and whether each had children.
#[derive(Debug, Default)]
pub(crate) struct Shapes(Mutex<HashMap<String, Shape>>);

type Shape = BTreeMap<String, bool>;

/// One operation of a multi-read request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReadOp {
    Data(String),
    Children(String),
}

impl Shapes {
    pub(crate) fn of(&self, path: &str) -> Shape {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).get(path).cloned().unwrap_or_default()
    }

    pub(crate) fn remember(&self, path: &str, nodes: &[Node]) {
        let shape = nodes.iter().map(|node| (node.path.clone(), node.stat.num_children > 0)).collect();
        let mut shapes = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if shapes.len() >= MAX_SHAPES && !shapes.contains_key(path) {
            shapes.clear();
        }
        shapes.insert(path.to_owned(), shape);
    }
}

/// The state of a read of all nodes below a path, excluding the node at that path.
#[derive(Debug)]
pub(crate) struct SubtreeRead {
    nodes: BTreeMap<String, Node>,
    sent: BTreeSet<ReadOp>,
    next: Vec<ReadOp>,
}

impl SubtreeRead {
    /// Starts a read below `root`. `shape` lists the nodes that the previous load found.
    pub(crate) fn of(root: &str, shape: Shape) -> Self {
        let mut next = vec![ReadOp::Children(root.to_owned())];
        for (path, has_children) in shape {
            if has_children {
                next.push(ReadOp::Children(path.clone()));
            }
            next.push(ReadOp::Data(path));
        }
        Self { nodes: BTreeMap::new(), sent: BTreeSet::new(), next }
    }

    /// Returns the next batch of read operations, or `None` when the subtree is complete.
    pub(crate) fn ops(&self) -> Option<&[ReadOp]> {
        (!self.next.is_empty()).then_some(self.next.as_slice())
    }

    /// Processes the results of the operations from [`SubtreeRead::ops`], and queues reads for newly found nodes.
    pub(crate) fn take(&mut self, results: Vec<zk::MultiReadResult>) -> Result<(), Failure> {
        let ops = std::mem::take(&mut self.next);
        for (op, result) in ops.iter().zip(results) {
            match (op, result) {
                (ReadOp::Data(path), zk::MultiReadResult::Data { data, stat }) => {
                    if stat.num_children > 0 {
                        self.next.push(ReadOp::Children(path.clone()));
                    }
                    self.nodes.insert(path.clone(), Node { path: path.clone(), data, stat });
                }
                (ReadOp::Children(path), zk::MultiReadResult::Children { children }) => {
                    self.next.extend(children.into_iter().map(|child| ReadOp::Data(format!("{path}/{child}"))));
                }
                // The node was deleted or never existed.
                (_, zk::MultiReadResult::Error { err: zk::Error::NoNode }) => {}
                (_, zk::MultiReadResult::Error { err }) => return Err(err.into()),
                _ => return Err(Failure::Malformed("the server sent a response of the wrong type")),
            }
        }
        self.sent.extend(ops);
        let Self { sent, next, .. } = self;
        next.retain(|op| !sent.contains(op));
        next.sort();
        next.dedup();
        Ok(())
    }

    /// Returns all nodes found, sorted by path.
    pub(crate) fn nodes(self) -> Vec<Node> {
        self.nodes.into_values().collect()
    }
}

/// Reads one node.
pub(crate) async fn node(client: &zk::Client, path: &str) -> Result<Option<Node>, Failure> {
    let op = [ReadOp::Data(path.to_owned())];
    match multi_read(client, &op).await?.pop() {
        Some(zk::MultiReadResult::Data { data, stat }) => Ok(Some(Node { path: path.to_owned(), data, stat })),
        Some(zk::MultiReadResult::Error { err: zk::Error::NoNode }) => Ok(None),
        Some(zk::MultiReadResult::Error { err }) => Err(err.into()),
        _ => Err(Failure::Malformed("the server sent a response of the wrong type")),
    }
}

/// Sends the operations as multi-read requests, and pipelines all requests before awaiting the first response.
pub(crate) async fn multi_read(client: &zk::Client, ops: &[ReadOp]) -> Result<Vec<zk::MultiReadResult>, Failure> {
    let mut requests = Vec::new();
    for chunk in ops.chunks(MAX_READS_PER_REQUEST) {
        let mut reader = client.new_multi_reader();
        for op in chunk {
            match op {
                ReadOp::Data(path) => reader.add_get_data(path)?,
                ReadOp::Children(path) => reader.add_get_children(path)?,
            }
        }
        requests.push((chunk, reader.commit()));
    }
    let mut found = Vec::with_capacity(ops.len());
    for (chunk, request) in requests {
        let results = request.await?;
        if results.len() != chunk.len() {
            return Err(Failure::Malformed("the server's response is incomplete"));
        }
        found.extend(results);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stat(num_children: i32) -> zk::Stat {
        zk::Stat {
            czxid: 1,
            mzxid: 1,
            pzxid: 1,
            ctime: 0,
            mtime: 0,
            version: 0,
            cversion: 0,
            aversion: 0,
            ephemeral_owner: 0,
            data_length: 0,
            num_children,
        }
    }

    /// Simulates the results from a server that holds the nodes in `existing`.
    fn results(existing: &[&str], ops: &[ReadOp]) -> Vec<zk::MultiReadResult> {
        let below = |path: &str| -> Vec<String> {
            let children = existing.iter().filter_map(|node| node.strip_prefix(path)?.strip_prefix('/'));
            children.filter(|name| !name.contains('/')).map(str::to_owned).collect()
        };
        let result = |op: &ReadOp| match op {
            ReadOp::Data(path) if existing.contains(&path.as_str()) => {
                zk::MultiReadResult::Data { data: path.clone().into_bytes(), stat: stat(below(path).len() as i32) }
            }
            ReadOp::Children(path) if existing.contains(&path.as_str()) => zk::MultiReadResult::Children { children: below(path) },
            _ => zk::MultiReadResult::Error { err: zk::Error::NoNode },
        };
        ops.iter().map(result).collect()
    }

    fn read(existing: &[&str], shape: Shape) -> (usize, Vec<String>, Shapes) {
        let mut reading = SubtreeRead::of("/d", shape);
        let mut rounds = 0;
        while let Some(ops) = reading.ops() {
            rounds += 1;
            let results = results(existing, ops);
            reading.take(results).unwrap();
        }
        let nodes = reading.nodes();
        let shapes = Shapes::default();
        shapes.remember("/d", &nodes);
        (rounds, nodes.into_iter().map(|node| node.path).collect(), shapes)
    }

    #[test]
    fn known_nodes_are_read_in_one_round_trip() {
        let existing = ["/d", "/d/config", "/d/members", "/d/members/a", "/d/members/b", "/other"];
        let (_, paths, shapes) = read(&existing, Shape::new());
        assert_eq!(paths, &existing[1..5]);
        let (rounds, again, _) = read(&existing, shapes.of("/d"));
        assert_eq!((rounds, again), (1, paths));
    }

    #[test]
    fn read_finds_new_nodes_and_omits_deleted_nodes() {
        let (_, _, shapes) = read(&["/d", "/d/config", "/d/members", "/d/members/a"], Shape::new());
        let existing = ["/d", "/d/leader", "/d/members", "/d/members/b", "/d/optime", "/d/optime/leader"];
        let (_, paths, _) = read(&existing, shapes.of("/d"));
        assert_eq!(paths, &existing[1..]);
        assert_eq!(read(&[], shapes.of("/d")).1, Vec::<String>::new());
    }

    #[test]
    fn mismatched_or_denied_result_is_an_error() {
        let mut reading = SubtreeRead::of("/d", Shape::new());
        let result = zk::MultiReadResult::Data { data: Vec::new(), stat: stat(0) };
        assert!(matches!(reading.take(vec![result]), Err(Failure::Malformed(_))));
        let mut reading = SubtreeRead::of("/d", Shape::new());
        let result = zk::MultiReadResult::Error { err: zk::Error::NoAuth };
        assert!(matches!(reading.take(vec![result]), Err(Failure::Client(zk::Error::NoAuth))));
    }
}
