//! Builds the member key that this node publishes.

use dcs_core::model::MemberRecord;

use super::memory::Memory;
use crate::decide::publication;
pub use crate::decide::publication::{COMPATIBLE_VERSION, Publication, published_schedule};
use crate::types::observation::ServerObservation;

/// Returns the member record to publish.
pub fn record(server: &ServerObservation, memory: &Memory, inputs: &Publication<'_>) -> MemberRecord {
    publication::record(server, &memory.clone().into(), inputs)
}
