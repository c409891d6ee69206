//! What runs on a database node: the agent's life cycle, its REST API, and the check of its cluster.

pub(crate) mod check;
pub(crate) mod rest;
pub(crate) mod supervise;
