//! Describes how to start a server.

use std::net::SocketAddr;
use std::path::PathBuf;

/// The launch specification of one server. A runner creates the directory, writes the files and starts the executable there.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The server's name, unique within its store.
    pub name: String,
    /// The address that clients connect to.
    pub address: SocketAddr,
    /// The executable.
    pub program: PathBuf,
    /// The command-line arguments.
    pub arguments: Vec<String>,
    /// Environment variables in addition to `PATH` and `HOME`.
    pub environment: Vec<(String, String)>,
    /// The working directory, which holds all of the server's files.
    pub directory: PathBuf,
    /// Files written to `directory` before the first start.
    pub files: Vec<(&'static str, Vec<u8>)>,
    /// The data subdirectory of `directory`. Removing it wipes the server's state.
    pub data: &'static str,
}

impl Plan {
    /// Returns the path of the server's log file.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.directory.join("log")
    }
}
