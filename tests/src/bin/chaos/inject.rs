//! Injects faults and reverts them.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use store_servers::network::SERVERS;
use tests::{Cluster, Link, Node, Slow, StoreKind, namespaces, process};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::faults::{Direction, Disruption, FaultKind, Role, STORE_SERVERS, Side, Target};
use crate::packets::{self, Loss};

/// The number of cluster nodes. Their host numbers start at 1.
pub(crate) const NODES: u8 = 3;

/// The first host numbers of the proxies in front of the nodes, and of the proxies between the nodes and the store.
const PROXIES: [u8; 2] = [51, 151];

/// The ports of PostgreSQL and the REST API.
const PEER_PORTS: [u16; 2] = [5432, 8008];
const RAFT_PORT: u16 = 2222;
const ETCD_PORT: u16 = 2379;

/// The host numbers that get a network namespace.
pub(crate) fn hosts(store: StoreKind) -> Vec<u8> {
    let servers = if store == StoreKind::Raft { 0 } else { STORE_SERVERS };
    (1..=NODES).chain(SERVERS..SERVERS + servers).collect()
}

/// The host numbers of the proxies.
pub(crate) fn proxies() -> Vec<u8> {
    PROXIES.iter().flat_map(|first| *first..first + NODES).collect()
}

/// The local ports of the connections to the store in the network namespace of `agent`.
fn client_ports(agent: Pid, store: StoreKind) -> Vec<u16> {
    let server = if store == StoreKind::Raft { RAFT_PORT } else { ETCD_PORT };
    let port = |address: &str| u16::from_str_radix(address.rsplit(':').next()?, 16).ok();
    let table = std::fs::read_to_string(format!("/proc/{agent}/net/tcp")).unwrap_or_default();
    let client = |line: &str| {
        let mut addresses = line.split_whitespace().skip(1);
        let (local, remote) = (port(addresses.next()?)?, addresses.next()?);
        // With delayed links the agent connects to a proxy, whose port is arbitrary.
        let [.., host] = u32::from_str_radix(remote.split(':').next()?, 16).ok()?.to_ne_bytes();
        (port(remote)? == server || (PROXIES[1]..PROXIES[1] + NODES).contains(&host)).then_some(local)
    };
    table.lines().filter_map(client).collect::<BTreeSet<u16>>().into_iter().collect()
}

/// Freezes and resumes `agent` at random intervals until it exits.
async fn stutter(agent: Pid) {
    while process::is_alive(agent) {
        for (signal, millis) in [(Signal::SIGSTOP, 10..50), (Signal::SIGCONT, 10..30)] {
            process::signal_all(&[agent], signal);
            tokio::time::sleep(Duration::from_millis(fastrand::u64(millis))).await;
        }
    }
}

/// Injects faults into a cluster, and tracks the active ones.
pub(crate) struct Injector<'a> {
    cluster: &'a Cluster,
    store: StoreKind,
    losses: Vec<(u8, Vec<Loss>)>,
    /// Whether each orphaned backend has committed.
    orphans: Vec<JoinHandle<bool>>,
}

/// The action that reverts a fault.
pub(crate) enum Revert {
    /// The fault needs no cleanup.
    None,
    /// Removes these packet loss rules from a host.
    Packets(u8, Vec<Loss>),
    /// Removes the delay from a node's links.
    Links(usize),
    /// Resumes the frozen processes.
    Continue(Vec<Pid>),
    /// Stops the task that repeatedly freezes this agent.
    StopStutter(JoinHandle<()>, Pid),
    /// Starts the agent of a node.
    Start(usize),
    /// Restarts a store server.
    RestartServer(usize),
    /// Removes the file that fills the disk.
    Remove(PathBuf),
    /// Returns the checkpoints of a node to full speed.
    FastCheckpoints(usize),
    /// Removes the store's jitter.
    SteadyStore,
    /// Restores the store from its backup.
    Restore,
}

impl<'a> Injector<'a> {
    pub(crate) const fn of(cluster: &'a Cluster, store: StoreKind) -> Self {
        Self { cluster, store, losses: Vec::new(), orphans: Vec::new() }
    }

    /// Fails if a backend has committed long after its postmaster was killed.
    pub(crate) async fn check_orphans(self) -> Result<()> {
        for committed in self.orphans {
            ensure!(!committed.await?, "an orphaned backend has committed after the lease of its node had ended");
        }
        Ok(())
    }

    /// Resolves a fault's target to a node index.
    pub(crate) fn find(&self, victim: Target) -> Result<usize> {
        let leader = self.cluster.history()?.last_writer().map(|(name, _)| name);
        let (leaders, others): (Vec<usize>, Vec<usize>) =
            (0..self.cluster.nodes().len()).partition(|index| Some(&self.cluster.nodes()[*index].name) == leader.as_ref());
        let found = match victim {
            Target::Leader => leaders.first(),
            Target::Follower(which) => others.get(which),
        };
        found.copied().context("a cluster has a leader and two others")
    }

    /// Injects a fault. Returns `None` if its target does not currently exist.
    pub(crate) async fn begin(&mut self, what: FaultKind, node: usize) -> Result<Option<Revert>> {
        let target = &self.cluster.nodes()[node];
        let host = u8::try_from(node)? + 1;
        Ok(match what {
            FaultKind::Loss { side, direction, percent, .. } => {
                let losses = self.losses_of(host, side, direction, percent);
                Some(self.drop_packets(host, losses)?)
            }
            FaultKind::Delay { millis, .. } => {
                self.cluster.slow_down(target, Link::All, Duration::from_millis(millis))?;
                Some(Revert::Links(node))
            }
            FaultKind::Process { role: Role::Agent, disruption: Disruption::Killed, .. } if target.is_agent_running() => {
                target.kill_agent().await?;
                Some(Revert::Start(node))
            }
            FaultKind::Process { role: Role::Agent, disruption: Disruption::Killed, .. } => None,
            FaultKind::Process { role, disruption, .. } => Self::hit(target, role, disruption),
            FaultKind::PowerLoss { .. } => {
                target.kill().await?;
                Some(Revert::Start(node))
            }
            FaultKind::DiskFull { .. } => {
                let ballast = target.fill_volume()?;
                // Switching segments uses up the preallocated WAL without writing megabytes of rows.
                let leader = &self.cluster.nodes()[self.find(Target::Leader)?];
                for _ in 0..4 {
                    let _ = leader.ask("SELECT pg_logical_emit_message(false, 'filler', 'x'), pg_switch_wal()").await;
                }
                Some(Revert::Remove(ballast))
            }
            FaultKind::SilentConnections { .. } => {
                let ports = target.agent_pid().map(|agent| client_ports(agent, self.store)).unwrap_or_default();
                if ports.is_empty() {
                    return Ok(None);
                }
                let others = hosts(self.store).into_iter().chain(proxies()).map(|other| self.cluster.sandbox().network().address(other));
                Some(self.drop_packets(host, vec![Loss { others: others.collect(), ports, direction: Direction::Both, percent: 100 }])?)
            }
            FaultKind::OrphanedBackend => {
                // Other faults may have left no writable server here.
                let busy = timeout(Duration::from_secs(3), target.busy_backend(self.cluster.times.ttl * 3)).await;
                let Ok(Ok(committed)) = busy else { return Ok(None) };
                self.orphans.push(committed);
                Self::hit(target, Role::Postmaster, Disruption::Killed)
            }
            FaultKind::ClockStep { seconds, .. } if target.is_agent_running() && target.shift_start_time(seconds).is_ok() => {
                target.kill_agent().await?;
                target.start()?;
                Some(Revert::None)
            }
            FaultKind::ClockStep { .. } => None,
            FaultKind::Switchover { stalled, .. } => {
                let revert = if stalled { Self::hit(target, Role::Server("walreceiver"), Disruption::Frozen) } else { None };
                let leader = &self.cluster.nodes()[self.find(Target::Leader)?];
                // The request stays in the store even if the client stops waiting, and a rejected switchover is also acceptable.
                let _ = timeout(Duration::from_secs(1), self.cluster.switchover(leader, &leader.name, Some(&target.name))).await;
                revert.or(Some(Revert::None))
            }
            FaultKind::Stutter { .. } => target.agent_pid().map(|agent| Revert::StopStutter(tokio::spawn(stutter(agent)), agent)),
            FaultKind::SlowCheckpoints { .. } => {
                target.slow(Slow::Checkpoints)?;
                // Other faults may have left no writable server.
                let leader = &self.cluster.nodes()[self.find(Target::Leader)?];
                let _ = timeout(Duration::from_secs(1), leader.dirty_buffers()).await;
                Some(Revert::FastCheckpoints(node))
            }
            FaultKind::JitteryStore { millis } => {
                self.cluster.nodes().iter().try_for_each(|node| node.slow_by(Slow::Store, Duration::from_millis(millis)))?;
                Some(Revert::SteadyStore)
            }
            FaultKind::StoreRestored => {
                self.cluster.back_up_store().await?;
                Some(Revert::Restore)
            }
            FaultKind::StoreWiped => {
                self.cluster.wipe_store().await?;
                Some(Revert::None)
            }
            FaultKind::StoreServer { server, disruption } => {
                let signal = if disruption == Disruption::Killed { Signal::SIGKILL } else { Signal::SIGSTOP };
                let pid = self.cluster.store.servers().get(server).and_then(tests::stores::Server::pid);
                let Some(pid) = pid.filter(|pid| process::is_alive(*pid)) else { return Ok(None) };
                process::signal_all(&[pid], signal);
                Some(if disruption == Disruption::Killed { Revert::RestartServer(server) } else { Revert::Continue(vec![pid]) })
            }
            FaultKind::StoreServerCut { server } => {
                let host = SERVERS + u8::try_from(server)?;
                let others = hosts(self.store).into_iter().chain(proxies()).filter(|other| *other != host);
                let others = others.map(|other| self.cluster.sandbox().network().address(other)).collect();
                Some(self.drop_packets(host, vec![Loss { others, ports: Vec::new(), direction: Direction::Both, percent: 100 }])?)
            }
        })
    }

    /// Sends a signal to all processes of a role.
    fn hit(node: &Node, role: Role, disruption: Disruption) -> Option<Revert> {
        let found = match role {
            Role::Agent => node.agent_pid().into_iter().collect(),
            Role::LeaseGuard => node.guards(),
            Role::Postmaster => node.postmaster().into_iter().collect(),
            Role::Server(title) => node.server_processes(title),
        };
        if found.is_empty() {
            return None;
        }
        Some(match disruption {
            Disruption::Killed => {
                process::signal_all(&found, Signal::SIGKILL);
                Revert::None
            }
            Disruption::Frozen => {
                process::signal_all(&found, Signal::SIGSTOP);
                Revert::Continue(found)
            }
        })
    }

    /// Reverts a fault.
    pub(crate) async fn end(&mut self, revert: Revert) -> Result<()> {
        match revert {
            Revert::None => {}
            Revert::Packets(host, losses) => {
                if let Some(index) = self.losses.iter().position(|lost| *lost == (host, losses.clone())) {
                    self.losses.remove(index);
                }
                self.filter(host)?;
            }
            Revert::Links(node) => self.cluster.heal(&self.cluster.nodes()[node])?,
            Revert::Continue(processes) => process::signal_all(&processes, Signal::SIGCONT),
            Revert::StopStutter(task, agent) => {
                task.abort();
                // Waits for the task, so that it cannot send `SIGSTOP` after the `SIGCONT` below.
                let _ = task.await;
                process::signal_all(&[agent], Signal::SIGCONT);
            }
            Revert::Start(node) => {
                let node = &self.cluster.nodes()[node];
                if !node.is_agent_running() {
                    node.start()?;
                }
            }
            Revert::FastCheckpoints(node) => self.cluster.nodes()[node].full_speed(Slow::Checkpoints)?,
            Revert::SteadyStore => self.cluster.nodes().iter().try_for_each(|node| node.full_speed(Slow::Store))?,
            Revert::Restore => self.cluster.restore_store().await?,
            Revert::RestartServer(server) => self.cluster.store.restart_killed(server).await?,
            Revert::Remove(ballast) => match std::fs::remove_file(&ballast) {
                // Two disk-full faults overlapped, and the first to end has already removed the file.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed.with_context(|| format!("cannot remove {}", ballast.display()))?,
            },
        }
        Ok(())
    }

    fn drop_packets(&mut self, host: u8, losses: Vec<Loss>) -> Result<Revert> {
        self.losses.push((host, losses.clone()));
        self.filter(host)?;
        Ok(Revert::Packets(host, losses))
    }

    fn filter(&self, host: u8) -> Result<()> {
        let losses = self.losses.iter().filter(|(hit, _)| *hit == host).flat_map(|(_, losses)| losses);
        let (incoming, outgoing) = packets::rules(losses);
        namespaces::filter(self.cluster.sandbox().network().address(host), &incoming, &outgoing)
    }

    /// Returns the packet losses between a node and the hosts on one `side`, including any proxies in between.
    fn losses_of(&self, host: u8, side: Side, direction: Direction, percent: u8) -> Vec<Loss> {
        let network = self.cluster.sandbox().network();
        let loss = |hosts: &mut dyn Iterator<Item = u8>, ports: &[u16]| Loss {
            others: hosts.map(|host| network.address(host)).collect(),
            ports: ports.to_vec(),
            direction,
            percent,
        };
        let [peers, store] = PROXIES.map(|first| first..first + NODES);
        let mut losses = Vec::new();
        if side != Side::Store {
            losses.push(loss(&mut (1..=NODES).filter(|other| *other != host), &PEER_PORTS));
            losses.push(loss(&mut peers.into_iter(), &[]));
        }
        if side != Side::Peers {
            losses.push(match self.store {
                StoreKind::Raft => loss(&mut (1..=NODES).filter(|other| *other != host), &[RAFT_PORT]),
                _ => loss(&mut (SERVERS..SERVERS + STORE_SERVERS), &[]),
            });
            losses.push(loss(&mut store.into_iter(), &[]));
        }
        losses
    }
}
