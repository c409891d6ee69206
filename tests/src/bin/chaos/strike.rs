//! Letting things go wrong, and setting them right again.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use store_servers::network::SERVERS;
use tests::{Cluster, Link, Node, StoreKind, namespaces, process};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::faults::{Fate, Role, STORE_SERVERS, Side, Way, What, Whom};
use crate::packets::{self, Loss};

/// The nodes of a cluster have the host numbers from one on.
pub(crate) const NODES: u8 = 3;

/// The first host number of the proxies in front of the nodes, and of those between the nodes and the store.
const PROXIES: [u8; 2] = [51, 151];

/// PostgreSQL and the REST API; and the embedded store.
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

/// Freezes and resumes `agent` at random intervals, for as long as it lives.
async fn stutter(agent: Pid) {
    while process::is_alive(agent) {
        for (signal, millis) in [(Signal::SIGSTOP, 10..50), (Signal::SIGCONT, 10..30)] {
            process::signal_all(&[agent], signal);
            tokio::time::sleep(Duration::from_millis(fastrand::u64(millis))).await;
        }
    }
}

/// What goes wrong at the moment.
pub(crate) struct Faults<'a> {
    cluster: &'a Cluster,
    store: StoreKind,
    losses: Vec<(u8, Vec<Loss>)>,
    /// Whether each orphaned backend has committed.
    orphans: Vec<JoinHandle<bool>>,
}

/// What sets it right again.
pub(crate) enum Cure {
    /// It ends by itself.
    None,
    /// The packets of a host pass again.
    Packets(u8, Vec<Loss>),
    /// The links of a node are fast again.
    Links(usize),
    /// Frozen processes go on.
    Continue(Vec<Pid>),
    /// The task that freezes this agent ends.
    Steady(JoinHandle<()>, Pid),
    /// The agent of a node is started.
    Start(usize),
    /// A server of the store is started.
    Resurrect(usize),
    /// What took the room on the disk is removed.
    Remove(PathBuf),
    /// The store is restored from its backup.
    Restore,
}

impl<'a> Faults<'a> {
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

    /// Who it is now.
    pub(crate) fn find(&self, whom: Whom) -> Result<usize> {
        let leader = self.cluster.history()?.last_writer().map(|(name, _)| name);
        let (leaders, others): (Vec<usize>, Vec<usize>) =
            (0..self.cluster.nodes().len()).partition(|index| Some(&self.cluster.nodes()[*index].name) == leader.as_ref());
        let found = match whom {
            Whom::Leader => leaders.first(),
            Whom::Follower(which) => others.get(which),
        };
        found.copied().context("a cluster has a leader and two others")
    }

    /// Lets it go wrong. `None`: there is nothing that it could hit now.
    pub(crate) async fn begin(&mut self, what: What, node: usize) -> Result<Option<Cure>> {
        let target = &self.cluster.nodes()[node];
        let host = u8::try_from(node)? + 1;
        Ok(match what {
            What::Loss { side, way, percent, .. } => {
                let losses = self.losses_of(host, side, way, percent);
                Some(self.lose(host, losses)?)
            }
            What::Delay { millis, .. } => {
                self.cluster.slow_down(target, Link::All, Duration::from_millis(millis))?;
                Some(Cure::Links(node))
            }
            What::Process { role: Role::Agent, fate: Fate::Killed, .. } if target.is_agent_running() => {
                target.kill_agent().await?;
                Some(Cure::Start(node))
            }
            What::Process { role: Role::Agent, fate: Fate::Killed, .. } => None,
            What::Process { role, fate, .. } => Self::hit(target, role, fate),
            What::PowerLoss { .. } => {
                target.kill().await?;
                Some(Cure::Start(node))
            }
            What::DiskFull { .. } => {
                let ballast = target.fill_volume()?;
                // What is preallocated is used up soon, without megabytes of rows.
                let leader = &self.cluster.nodes()[self.find(Whom::Leader)?];
                for _ in 0..4 {
                    let _ = leader.ask("SELECT pg_logical_emit_message(false, 'filler', 'x'), pg_switch_wal()").await;
                }
                Some(Cure::Remove(ballast))
            }
            What::SilentConnections { .. } => {
                let ports = target.agent_pid().map(|agent| client_ports(agent, self.store)).unwrap_or_default();
                if ports.is_empty() {
                    return Ok(None);
                }
                let others = hosts(self.store).into_iter().chain(proxies()).map(|other| self.cluster.sandbox().network().address(other));
                Some(self.lose(host, vec![Loss { others: others.collect(), ports, way: Way::Both, percent: 100 }])?)
            }
            What::OrphanedBackend => {
                // Other faults may have left no writable server here.
                let busy = timeout(Duration::from_secs(3), target.busy_backend(self.cluster.times.ttl * 3)).await;
                let Ok(Ok(committed)) = busy else { return Ok(None) };
                self.orphans.push(committed);
                Self::hit(target, Role::Postmaster, Fate::Killed)
            }
            What::ClockStep { seconds, .. } if target.is_agent_running() && target.shift_start_time(seconds).is_ok() => {
                target.kill_agent().await?;
                target.start()?;
                Some(Cure::None)
            }
            What::ClockStep { .. } => None,
            What::Switchover { stalled, .. } => {
                let cure = if stalled { Self::hit(target, Role::Server("walreceiver"), Fate::Frozen) } else { None };
                let leader = &self.cluster.nodes()[self.find(Whom::Leader)?];
                // The request stays in the store if nobody waits for the answer, and a refusal is as good as a success.
                let _ = timeout(Duration::from_secs(1), self.cluster.switchover(leader, &leader.name, Some(&target.name))).await;
                cure.or(Some(Cure::None))
            }
            What::Stutter { .. } => target.agent_pid().map(|agent| Cure::Steady(tokio::spawn(stutter(agent)), agent)),
            What::StoreRestored => {
                self.cluster.back_up_store().await?;
                Some(Cure::Restore)
            }
            What::StoreWiped => {
                self.cluster.wipe_store().await?;
                Some(Cure::None)
            }
            What::StoreServer { server, fate } => {
                let signal = if fate == Fate::Killed { Signal::SIGKILL } else { Signal::SIGSTOP };
                let pid = self.cluster.store.servers().get(server).and_then(tests::stores::Server::pid);
                let Some(pid) = pid.filter(|pid| process::is_alive(*pid)) else { return Ok(None) };
                process::signal_all(&[pid], signal);
                Some(if fate == Fate::Killed { Cure::Resurrect(server) } else { Cure::Continue(vec![pid]) })
            }
            What::StoreServerCut { server } => {
                let host = SERVERS + u8::try_from(server)?;
                let others = hosts(self.store).into_iter().chain(proxies()).filter(|other| *other != host);
                let others = others.map(|other| self.cluster.sandbox().network().address(other)).collect();
                Some(self.lose(host, vec![Loss { others, ports: Vec::new(), way: Way::Both, percent: 100 }])?)
            }
        })
    }

    /// Sends a signal to all processes of a role.
    fn hit(node: &Node, role: Role, fate: Fate) -> Option<Cure> {
        let found = match role {
            Role::Agent => node.agent_pid().into_iter().collect(),
            Role::LeaseGuard => node.guards(),
            Role::Postmaster => node.postmaster().into_iter().collect(),
            Role::Server(title) => node.server_processes(title),
        };
        if found.is_empty() {
            return None;
        }
        Some(match fate {
            Fate::Killed => {
                process::signal_all(&found, Signal::SIGKILL);
                Cure::None
            }
            Fate::Frozen => {
                process::signal_all(&found, Signal::SIGSTOP);
                Cure::Continue(found)
            }
        })
    }

    /// Sets it right again.
    pub(crate) async fn end(&mut self, cure: Cure) -> Result<()> {
        match cure {
            Cure::None => {}
            Cure::Packets(host, losses) => {
                if let Some(index) = self.losses.iter().position(|lost| *lost == (host, losses.clone())) {
                    self.losses.remove(index);
                }
                self.filter(host)?;
            }
            Cure::Links(node) => self.cluster.heal(&self.cluster.nodes()[node])?,
            Cure::Continue(processes) => process::signal_all(&processes, Signal::SIGCONT),
            Cure::Steady(task, agent) => {
                task.abort();
                // It must not send another signal after this one.
                let _ = task.await;
                process::signal_all(&[agent], Signal::SIGCONT);
            }
            Cure::Start(node) => {
                let node = &self.cluster.nodes()[node];
                if !node.is_agent_running() {
                    node.start()?;
                }
            }
            Cure::Restore => self.cluster.restore_store().await?,
            Cure::Resurrect(server) => self.cluster.store.resurrect(server).await?,
            Cure::Remove(ballast) => match std::fs::remove_file(&ballast) {
                // It was filled twice, and has had room since the first time was over.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                removed => removed.with_context(|| format!("cannot remove {}", ballast.display()))?,
            },
        }
        Ok(())
    }

    fn lose(&mut self, host: u8, losses: Vec<Loss>) -> Result<Cure> {
        self.losses.push((host, losses.clone()));
        self.filter(host)?;
        Ok(Cure::Packets(host, losses))
    }

    fn filter(&self, host: u8) -> Result<()> {
        let losses = self.losses.iter().filter(|(hit, _)| *hit == host).flat_map(|(_, losses)| losses);
        let (incoming, outgoing) = packets::rules(losses);
        namespaces::filter(self.cluster.sandbox().network().address(host), &incoming, &outgoing)
    }

    /// What a node loses with the others on one side of it. Where proxies stand between, they are the others.
    fn losses_of(&self, host: u8, side: Side, way: Way, percent: u8) -> Vec<Loss> {
        let network = self.cluster.sandbox().network();
        let loss = |hosts: &mut dyn Iterator<Item = u8>, ports: &[u16]| Loss {
            others: hosts.map(|host| network.address(host)).collect(),
            ports: ports.to_vec(),
            way,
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
