//! The agent on an untidy host: a silent name server, no free connection, failing logins, stale lock files. Also its cost when idle.

mod idle;
mod lock_files;
mod name_servers;
mod sessions;
