//! A `Dcs` wrapper that forwards every provided method except one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use dcs_core::model::{
    Announcement, ClusterView, FailoverRequest, Leader, Lsn, MemberName, MemberRecord, OperationKey, Revision, Sites, Status, SyncRecord,
};
use dcs_core::{Acquisition, Dcs, Deadline, Error, InitializeWrite, Interest, KeyValueStore, Renewal, Timing, Touched, Wake, Write};
use serde_json::{Map, Value};

/// Implements `Dcs` with the given methods, and forwards the required ones to the field `inner`.
macro_rules! wrapper {
    ($type:ident { $($provided:tt)* }) => {
        wrapper! {
            $type { $($provided)* }
            load(deadline: Deadline) -> Result<ClusterView, Error>;
            attempt_to_acquire_leader(deadline: Deadline) -> Result<Acquisition, Error>;
            renew_leader(seen: &Leader, deadline: Deadline) -> Result<Renewal, Error>;
            take_leader(deadline: Deadline) -> Result<Acquisition, Error>;
            release_leader(last_lsn: Option<Lsn>, deadline: Deadline) -> Result<bool, Error>;
            touch_member(record: &MemberRecord, deadline: Deadline) -> Result<Touched, Error>;
            initialize(how: InitializeWrite, system_id: &str, deadline: Deadline) -> Result<Write, Error>;
            cancel_initialization(deadline: Deadline) -> Result<(), Error>;
            set_failover(request: &FailoverRequest, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error>;
            set_config(config: &Map<String, Value>, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error>;
            set_sync(sync: &SyncRecord, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error>;
            delete_sync(expected: Option<&Revision>, deadline: Deadline) -> Result<bool, Error>;
            set_history(history: &Value, deadline: Deadline) -> Result<(), Error>;
            write_status(status: &Status, legacy_optime: bool, deadline: Deadline) -> Result<bool, Error>;
            write_failsafe(members: &Map<String, Value>, deadline: Deadline) -> Result<bool, Error>;
            groups(deadline: Deadline) -> Result<BTreeSet<u32>, Error>;
            delete_cluster(deadline: Deadline) -> Result<(), Error>;
            wait(interest: Interest, timeout: Duration) -> Wake;
        }
    };
    ($type:ident { $($provided:tt)* } $($method:ident($($name:ident: $argument:ty),*) -> $result:ty;)+) => {
        #[async_trait]
        impl Dcs for $type {
            fn store_name(&self) -> &'static str {
                self.inner.store_name()
            }

            fn wake(&self) {
                self.inner.wake();
            }

            fn set_timing(&self, timing: Timing) {
                self.inner.set_timing(timing);
            }

            $(async fn $method(&self, $($name: $argument),*) -> $result {
                self.inner.$method($($name),*).await
            })+

            $($provided)*
        }
    };
}

/// Has the default of every provided method.
#[derive(Debug)]
struct RequiredOnly {
    inner: Arc<dyn Dcs>,
}

wrapper!(RequiredOnly {});

#[derive(Debug)]
pub(crate) struct Forgetful {
    inner: Arc<dyn Dcs>,
    defaults: RequiredOnly,
    forgotten: &'static str,
}

impl Forgetful {
    pub(crate) fn new(inner: Arc<dyn Dcs>, forgotten: &'static str) -> Self {
        Self { defaults: RequiredOnly { inner: Arc::clone(&inner) }, inner, forgotten }
    }

    fn target(&self, method: &str) -> &dyn Dcs {
        if method == self.forgotten { &self.defaults } else { &*self.inner }
    }
}

wrapper!(Forgetful {
    fn announcement(&self) -> Option<Announcement> {
        self.target("announcement").announcement()
    }

    async fn announce(&self, announcement: &Announcement, deadline: Deadline) -> Result<bool, Error> {
        self.target("announce").announce(announcement, deadline).await
    }

    async fn update_announcement(&self, announcement: &Announcement, deadline: Deadline) -> Result<bool, Error> {
        self.target("update_announcement").update_announcement(announcement, deadline).await
    }

    fn set_site(&self, site: &str) {
        self.target("set_site").set_site(site);
    }

    fn sites(&self) -> Sites {
        self.target("sites").sites()
    }

    async fn set_failover_to_site(&self, request: &FailoverRequest, site: &str, deadline: Deadline) -> Result<Write, Error> {
        self.target("set_failover_to_site").set_failover_to_site(request, site, deadline).await
    }

    async fn load_with_operation(&self, deadline: Deadline) -> Result<(ClusterView, OperationKey), Error> {
        self.target("load_with_operation").load_with_operation(deadline).await
    }

    async fn set_operation(&self, text: &str, expected: Option<&Revision>, deadline: Deadline) -> Result<Write, Error> {
        self.target("set_operation").set_operation(text, expected, deadline).await
    }

    fn member_name(&self) -> Option<&MemberName> {
        self.target("member_name").member_name()
    }

    fn has_scope(&self, scope: &str) -> bool {
        self.target("has_scope").has_scope(scope)
    }

    fn timing(&self) -> Option<Timing> {
        self.target("timing").timing()
    }

    fn key_value_store(&self) -> Option<Arc<dyn KeyValueStore>> {
        self.target("key_value_store").key_value_store()
    }

    async fn evict_leader(&self, seen: &Leader, deadline: Deadline) -> Result<bool, Error> {
        self.target("evict_leader").evict_leader(seen, deadline).await
    }
});
