//! Real clusters under real faults, each with clients that write and watch; see the crate `tests`.

/// A module with tests of scenarios on one store.
macro_rules! on {
    ($module:ident, $kind:ident, $($scenario:ident,)*) => {
        mod $module {
            $(
                #[tokio::test(flavor = "multi_thread")]
                async fn $scenario() -> anyhow::Result<()> {
                    if tests::skip::unless_there(tests::StoreKind::$kind)? {
                        return Ok(());
                    }
                    // The runner shows standard output first. The returned error follows all the logs, where a CI report may cut it off.
                    super::$scenario(tests::StoreKind::$kind).await.inspect_err(|error| println!("{error:#}"))
                }
            )*
        }
    };
}

/// Makes tests of scenarios: `etcd::NAME`, `raft::NAME` and so on. What an agent does with a store is tried on every one of them, and in both
/// forms that two of them have; what it does with PostgreSQL, on etcd and on the embedded store.
macro_rules! on_every_store {
    ($(every_store: [$($every:ident,)+])? $(etcd_and_raft: [$($most:ident,)+])?) => {
        on!(etcd, Etcd, $($($every,)+)? $($($most,)+)?);
        on!(etcd_v2, EtcdV2, $($($every,)+)?);
        on!(raft, Raft, $($($every,)+)? $($($most,)+)?);
        on!(consul, Consul, $($($every,)+)?);
        on!(zookeeper, ZooKeeper, $($($every,)+)?);
        on!(kubernetes, Kubernetes, $($($every,)+)?);
        on!(kubernetes_configmaps, ConfigMaps, $($($every,)+)?);
    };
}

/// The same for what happens to a store that has servers of its own.
macro_rules! on_every_outside_store {
    ($($scenario:ident,)+) => {
        on!(etcd, Etcd, $($scenario,)+);
        on!(etcd_v2, EtcdV2, $($scenario,)+);
        on!(consul, Consul, $($scenario,)+);
        on!(zookeeper, ZooKeeper, $($scenario,)+);
        on!(kubernetes, Kubernetes, $($scenario,)+);
        on!(kubernetes_configmaps, ConfigMaps, $($scenario,)+);
    };
}

mod availability;
mod backup;
mod bootstrap;
mod configuration;
mod damage;
mod disk;
mod failover;
mod failsafe;
mod guard;
mod interop;
mod migration;
mod operations;
mod partition;
mod pause;
mod raft;
mod reinit;
mod rejoin;
mod replication;
mod restart;
mod rollback;
mod routine;
mod security;
mod sites;
mod slots;
mod standby;
mod store;
mod switchover;
mod sync;
mod tools;
mod upgrade;
mod usage;
