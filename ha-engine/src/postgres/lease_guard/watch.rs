//! The main loop of the lease guard process.
//!
//! ```text
//!   ┌─► read the record ─► written by a later agent: exit
//!   │        │
//!   │        ├─ deadline passed: SIGQUIT, then SIGKILL for the postmaster and all its children
//!   │        ├─ agent gone, and no deadline or nothing left to stop: exit
//!   └────────┴─ wait for the deadline or the agent's exit, at most a second
//! ```
//!
//! The loop uses one thread, with no runtime, locks or significant allocation. It touches no disk until the known postmaster is stopped.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;

use dcs_core::{Clock, Moment};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::Signal;

use super::record::{ProcessIdentity, Record};
use crate::postgres::process::postmaster::Process;
use crate::postgres::process::{processes, server_processes};

/// The longest wait between reads of the boot clock and the record.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a postmaster has to exit after SIGQUIT. Its children exit immediately.
pub(super) const SIGQUIT_GRACE: Duration = Duration::from_millis(350);
const SHORT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The state of the guard process.
#[derive(Debug)]
pub(super) struct Guard<A> {
    pub(super) clock: &'static dyn Clock,
    pub(super) record: File,
    /// The socket to the agent, which closes when the agent exits.
    pub(super) agent: A,
    /// The generation of the agent that started this guard.
    pub(super) generation: u64,
    pub(super) data_dir: PathBuf,
    /// How long a postmaster has to exit after SIGQUIT.
    pub(super) sigquit_grace: Duration,
    /// Logs the guard's actions.
    pub(super) log: fn(&str),
}

/// Waits for `timeout` or until `agent` exits. Returns whether the agent has exited.
fn wait(agent: Option<&impl AsFd>, timeout: Duration) -> bool {
    let millis = u16::try_from(timeout.as_millis() + 1).unwrap_or(u16::MAX);
    let mut watched: Vec<PollFd<'_>> = agent.iter().map(|agent| PollFd::new(agent.as_fd(), PollFlags::empty())).collect();
    // An interrupted `poll` only shortens the wait.
    let _ = poll(&mut watched, PollTimeout::from(millis));
    let ends = PollFlags::POLLHUP | PollFlags::POLLERR | PollFlags::POLLNVAL;
    watched.first().and_then(PollFd::revents).is_some_and(|seen| seen.intersects(ends))
}

impl<A: AsFd> Guard<A> {
    /// Runs until there is nothing left to guard.
    pub(super) fn watch(self) {
        let mut agent = Some(&self.agent);
        let mut known: Option<(ProcessIdentity, Process)> = None;
        let mut current = Record { generation: self.generation, until: None, postmaster: None };
        loop {
            // An incomplete record means that a write is in progress. The previous record applies meanwhile.
            match Record::read(&self.record) {
                Some(record) if record.generation == self.generation => current = record,
                Some(record) if record.generation > self.generation => return,
                _ => {}
            }
            if let Some(named) = current.postmaster
                && known.as_ref().is_none_or(|(known, _)| *known != named)
            {
                // Keep a handle to the process, so that pid reuse cannot go unnoticed.
                known = Process::of(named.pid).filter(|process| process.start_ticks() == named.start_ticks).map(|process| (named, process));
            }
            let now = self.clock.now();
            let timeout = match current.until {
                None if agent.is_none() => return,
                None => POLL_INTERVAL,
                Some(until) if now < until => (until - now).min(POLL_INTERVAL),
                Some(until) => {
                    let stopped_any = self.stop(known.as_ref().map(|(_, process)| process), until);
                    if agent.is_none() && !stopped_any {
                        return;
                    }
                    if stopped_any { SHORT_POLL_INTERVAL } else { POLL_INTERVAL }
                }
            };
            if wait(agent, timeout) {
                agent = None;
            }
        }
    }

    /// Stops servers that were started on the data directory before `until`; a later start is deliberate. Returns whether there were any.
    fn stop(&self, known: Option<&Process>, until: Moment) -> bool {
        let known = known.filter(|process| process.is_alive());
        if let Some(process) = known {
            self.stop_postmaster(process);
        }
        // The remaining steps read the disk, which may hang. Scan first, so that a server that starts meanwhile is found as the owner.
        let found = server_processes::of(&self.data_dir);
        let stopped_any = match Process::owner_of(&self.data_dir) {
            // The server was restarted after the agent last wrote the record.
            Some(owner) if owner.is_postmaster() && owner.started() <= until => {
                self.stop_postmaster(&owner);
                true
            }
            None if !found.is_empty() => {
                server_processes::kill_all(&found);
                (self.log)(&format!("the leader lease has ended: killed {} PostgreSQL processes that had no postmaster", found.len()));
                true
            }
            _ => false,
        };
        known.is_some() || stopped_any
    }

    fn stop_postmaster(&self, process: &Process) {
        let pid = process.pid();
        process.signal(Signal::SIGQUIT);
        let begin = self.clock.now();
        let mut outcome = "stopped";
        while process.is_alive() {
            if self.clock.now() - begin >= self.sigquit_grace {
                processes::kill_tree(pid);
                outcome = "killed with its children";
                break;
            }
            wait(None::<&A>, SHORT_POLL_INTERVAL);
        }
        // Log last: the write may block on a hung disk or a full pipe.
        (self.log)(&format!(
            "the leader lock could not be renewed in time, and the agent does not react: PostgreSQL (postmaster {pid}) was {outcome} \
             before another node can be promoted"
        ));
    }
}

#[cfg(test)]
mod tests;
