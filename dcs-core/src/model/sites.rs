//! Sites: groups of members that fail together, such as data centers.

/// The sites that the `status` and `failover` keys name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sites {
    /// The site of the last leader.
    pub current: Option<String>,
    /// The site that a switchover request asks for.
    pub requested: Option<String>,
}
