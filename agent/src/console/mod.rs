//! Terminal input and output that both command lines share.

pub(crate) mod completions;
pub(crate) mod failure;
pub(crate) mod prompt;
