//! Terminal input and output that both command lines share.

pub mod completions;
pub mod failure;
pub mod prompt;
