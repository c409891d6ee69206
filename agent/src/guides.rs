//! Tutorials: [embedding] the agent or an election, and [controlling](control) a cluster. Their examples are compiled as tests.
//!
//! # The manual
//!
//! The guides also link to the operator's manual, which is not part of this documentation. It is in the repository's `docs` directory.

// The files are symbolic links to pages of the manual, without an extension so that Markdown tools skip them.
// Markdown uses the first definition of a link, so the definitions below override the relative links in those pages.

/// [control]: crate::guides::control
/// [stores]: crate::guides#the-manual
/// [rollbacks]: crate::guides#the-manual
/// [fencing]: crate::guides#the-manual
/// [failsafe]: crate::guides#the-manual
///
#[doc = include_str!("../guides/embedding")]
pub mod embedding {}

/// [dependencies]: crate::guides::embedding#dependencies
/// [opening-a-store]: crate::guides::embedding#opening-a-store
/// [sharing-a-client]: crate::guides::embedding#sharing-a-client
/// [rest-api]: crate::guides#the-manual
/// [major-upgrades]: crate::guides#the-manual
/// [restore]: crate::guides#the-manual
///
#[doc = include_str!("../guides/control")]
pub mod control {}
